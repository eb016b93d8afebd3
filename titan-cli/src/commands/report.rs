//! `titan report`: generates an HTML report for a batch, or serves it as a live page.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use titan_config::text::printable;
use titan_engine::runtime::block_on;
use titan_lifecycle::{BatchHandle, FileLists};
use titan_live::LiveReport;
use titan_report::PageKind;

use super::{explore, frontend};
use crate::exit::{self, CliError};
use crate::options::StorageOptions;
use crate::signals::SignalListener;
use crate::stdio;

/// Generate an HTML report for a batch, or watch the batch in a browser
#[derive(Debug, Args)]
#[command(after_help = REPORT_EXAMPLES)]
pub(crate) struct ReportArgs {
    /// Batch ID, ID prefix or name [default: the most recent batch]
    #[arg(value_name = "BATCH")]
    batch: Option<String>,
    /// Output file, or - for stdout [default: titan-ID.html]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Serve the report on localhost until Ctrl-C, and keep it current while the batch runs
    #[arg(long, conflicts_with = "output")]
    serve: bool,
    /// With --serve, print the URL without opening a browser
    #[arg(long, requires = "serve")]
    no_open: bool,
    #[command(flatten)]
    storage: StorageOptions,
}

const REPORT_EXAMPLES: &str = "\
Examples:
  titan report                      Write a report for the most recent batch to titan-ID.html
  titan report --serve              Watch the most recent batch in a browser
  titan report k3f9 -o night.html   Write a report for batch k3f9, even while it is running
  titan report k3f9 -o - | ssh web 'cat > report.html'";

pub(super) fn run(args: &ReportArgs) -> Result<u8, CliError> {
    let handle = frontend::find_batch(&args.storage, args.batch.as_deref())?;
    if args.serve {
        return block_on(serve(&handle, !args.no_open));
    }
    let html = block_on(async {
        let mut reader = handle.read(FileLists::Omitted).await?;
        reader.load_outputs(titan_report::failure_outputs).await?;
        Ok::<_, CliError>(reader.report_source().render_page(PageKind::File))
    })?;
    let batch = &handle.stored;
    if args.output.as_ref().is_some_and(|output| output.as_os_str() == "-") {
        return stdio::print(html);
    }
    let path = args.output.clone().unwrap_or_else(|| PathBuf::from(format!("titan-{}.html", batch.id)));
    // No write timeout is needed, because the user can interrupt the command.
    titan_report::write_html(batch, &html, &path, Duration::MAX)?;
    if path.is_file() {
        handle.record_exports(std::slice::from_ref(&path));
    }
    stdio::print_stderr(&format!("titan: {}", printable(&path.to_string_lossy())));
    Ok(exit::SUCCESS)
}

async fn serve(handle: &BatchHandle, should_open_browser: bool) -> Result<u8, CliError> {
    let mut signals = SignalListener::install()?;
    let serve_forever = async {
        let mut live_report = LiveReport::start(handle.read(FileLists::Omitted).await?)?;
        explore::announce_page(&live_report.server, should_open_browser)?;
        stdio::print_stderr(&format!("titan: serving batch {}; press Ctrl-C to exit", handle.stored.id));
        match live_report.serve().await {}
    };
    tokio::select! {
        result = serve_forever => result,
        reason = signals.next() => Ok(exit::for_shutdown(reason)),
    }
}

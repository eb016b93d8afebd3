//! Installs a local package into a directory, with its build backend.

use std::fs;
use std::path::Path;

use titan_config::Error;
use titan_store::{make_folders, write_file};
use toml::{Table, Value};

use super::Context;
use super::generated::has_current_extensions;
use super::pyproject::{PROJECT, read_toml, text};
use super::uv::Uv;
use super::wheels::{children, native_builds};

/// Selects the backend that is built into uv, for a package without modules.
const METADATA_ONLY: &str = "[build-system]\nrequires = ['uv_build']\nbuild-backend = 'uv_build'\n\
                             [tool.uv.build-backend]\nmodule-name = []\nmodule-root = ''\n";

struct Build<'a> {
    context: &'a Context<'a>,
    source: &'a Path,
    site: &'a Path,
    scratch: &'a Path,
    python: String,
}

/// Installs the package in `source` into `site`. It is editable if tasks have its source.
pub(super) async fn install(context: &Context<'_>, source: &Path, site: &Path) -> Result<(), Error> {
    let dependencies = context.dependencies;
    let target = &context.target;
    let scratch = context.scratch.join("build");
    let _ = fs::remove_dir_all(&scratch);
    make_folders(&scratch)?;
    let found = context.uv(&["python", "find", "--no-project", target.minor_version()]).run().await;
    let python = found.map_or_else(|_| dependencies.python_request(), |path| path.trim().to_owned());
    let build = Build { context, source, site, scratch: &scratch, python };
    let project = read_toml(&source.join(PROJECT))?;
    let is_sent = source.starts_with(&dependencies.root);
    // An editable install of meson-python runs the compiler on import.
    let built = match is_sent && text(&project, "build-system.build-backend") != Some("mesonpy") {
        true => build.editable().await,
        false => build.wheel().await,
    };
    if let Err(error) = built {
        let problem = format!("cannot build the package in {}: {}", source.display(), error.problem);
        if !is_sent {
            return Err(Error { problem, ..error });
        }
        (context.warn)(&format!("{problem}; tasks import its modules from that directory or its src/ instead"));
        build.static_metadata(&project).await?;
    }
    for (package, tag) in native_builds(site).filter(|(_, tag)| !target.may_load(tag)) {
        (context.warn)(&format!(
            "{target} cannot import the extension modules of {package}, which are compiled for {tag}; \
             if tasks need them, depend on a wheel for the host"
        ));
    }
    Ok(())
}

impl Build<'_> {
    fn pip_install(&self) -> Uv<'_> {
        // The files are edited afterwards, so they must not be links into uv's cache.
        self.context.uv(&["pip", "install", "--no-deps", "--link-mode", "copy", "--target"]).arg(self.site)
    }

    /// uv reuses its last build of a package that a requirements file names, and rebuilds one that an argument names.
    async fn editable(&self) -> Result<(), Error> {
        let install = self.pip_install().python(&self.python);
        let file = self.scratch.join("editable.in");
        let inner = self.source.strip_prefix(&self.context.dependencies.directory).map_err(Error::local)?;
        write_file(&file, format!("-e ./{}", inner.display()).as_bytes())?;
        install.clone().arg("-r").arg(file).run_with_backends().await?;
        // Any edit can change the version or the set of modules. Compiling is too slow to repeat for every batch.
        if !has_current_extensions(self.source)
            && let Err(error) = install.arg("--offline").arg("-e").arg(self.source).run_with_backends().await
        {
            (self.context.warn)(&format!("using the last build of {}: {}", self.source.display(), error.problem));
        }
        Ok(())
    }

    /// Builds through a source distribution, which leaves no `build/` in the source.
    async fn wheel(&self) -> Result<(), Error> {
        let build = self.context.uv(&["build", "--out-dir"]).arg(self.scratch).arg(self.source).python(&self.python);
        if build.clone().run_with_backends().await.is_err() {
            build.arg("--wheel").run_with_backends().await?;
        }
        let wheels = children(self.scratch).into_iter().filter(|path| path.extension().is_some_and(|it| it == "whl"));
        wheels.fold(self.pip_install().target(&self.context.target), Uv::arg).run().await.map(drop)
    }

    /// Installs only the version, scripts and entry points that `pyproject.toml` states.
    async fn static_metadata(&self, project: &Value) -> Result<(), Error> {
        let Some(mut fields) = project.get("project").and_then(Value::as_table).cloned() else { return Ok(()) };
        fields.retain(|key, _| ["name", "version", "scripts", "gui-scripts", "entry-points"].contains(&key));
        fields.entry("version").or_insert_with(|| "0".into());
        let project = Table::from_iter([("project".to_owned(), Value::Table(fields))]);
        write_file(&self.scratch.join(PROJECT), format!("{project}{METADATA_ONLY}").as_bytes())?;
        self.pip_install().arg("--no-config").arg("--offline").arg(self.scratch).run().await.map(drop)
    }
}

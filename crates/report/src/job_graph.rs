//! Renders the jobs of a pipeline: a graph of their dependencies, colored by state, and a table of their counts.

use maud::{Html, html};
use titan_config::text::{display_width, printable};
use titan_proto::id::JobId;
use titan_spec::batch::Job;
use titan_store::history::BatchHistory;
use titan_store::job_progress::{JobList, JobProgress, JobState};

use super::graph_layout::Layout;
use super::tables::table;

/// A larger graph is unreadable.
const MAX_DRAWN_JOBS: usize = 100;
const MAX_TABLE_ROWS: usize = 20;
const TABLE_COLUMNS: &[&str] = &["job", "done", "reused", "failed", "cancelled", "running", "waiting", "waits for"];
/// The parts of a job's bar, from left to right.
const BAR_STATES: [JobState; 6] =
    [JobState::Reused, JobState::Done, JobState::Failed, JobState::Cancelled, JobState::Running, JobState::Waiting];

// Sizes in CSS pixels. `page.css` sets a monospace font whose characters are `CHAR_WIDTH` wide.
const CHAR_WIDTH: f64 = 7.9;
const NODE_HEIGHT: f64 = 54.0;
const NODE_PADDING: f64 = 9.0;
const COLUMN_GAP: f64 = 40.0;
const ARROW_LENGTH: f64 = 7.0;
/// A graph shrinks to fit the page, unless it is wider than this. It then scrolls.
const MAX_FITTED_WIDTH: f64 = 1_600.0;

pub(super) fn pipeline_section(history: &BatchHistory, jobs: &JobList) -> Html {
    let job_row = |job: &JobProgress| {
        let counts = &job.counts;
        let [reused, failed, cancelled, running, waiting] =
            [job.reused, counts.failed, counts.cancelled, counts.running, counts.waiting()]
                .map(|count| if count == 0 { "–".to_owned() } else { count.to_string() });
        let (name, mut waits_for) = (printable(&job.name), job.describe_awaited_jobs());
        if (1..counts.waiting()).contains(&job.blocked) {
            waits_for += &format!(" ({} of {waiting})", job.blocked);
        }
        let cells = [name, job.fraction(), reused, failed, cancelled, running, waiting, waits_for];
        html! { tr { @for cell in cells { td { (cell) } } } "\n" }
    };
    html! { section {
        h2 { "Jobs" } "\n"
        @if jobs.listed.len() <= MAX_DRAWN_JOBS {
            div.scroll { (graph(history, &jobs.listed)) } "\n"
            ul.key { @for state in BAR_STATES { li class=(state.name()) { (state.name()) } } } "\n"
        } @else {
            p.note {
                "The graph is drawn for at most " (MAX_DRAWN_JOBS) " jobs. To draw it with Graphviz, use "
                code { "titan batch --dry-run --dot" } "."
            }
        }
        div.scroll { (table(TABLE_COLUMNS, &html! { @for job in jobs.rows(MAX_TABLE_ROWS) { (job_row(&job)) } })) }
    } }
}

/// The horizontal extent of a column.
#[derive(Clone, Copy, Default)]
struct Column {
    left: f64,
    width: f64,
}

/// `jobs` must have all jobs of the batch.
fn graph(history: &BatchHistory, jobs: &[JobProgress]) -> Html {
    let dependencies = |job: &JobProgress| {
        let upstream_jobs = history.job(JobId(job.job)).map(Job::upstream_jobs).unwrap_or_default();
        upstream_jobs.into_iter().map(|upstream| upstream.0 as usize).collect()
    };
    let layout = Layout::new(&jobs.iter().map(dependencies).collect::<Vec<_>>());
    let mut columns = vec![Column::default(); layout.column_count];
    for (job, point) in jobs.iter().zip(&layout.points) {
        // Leave room for the final count, so that the graph keeps its shape while the batch runs.
        let widest_caption = format!("{0}/{0} done", job.counts.total);
        let text_width = display_width(&job.short_name()).max(widest_caption.len()) as f64 * CHAR_WIDTH;
        columns[point.column].width = columns[point.column].width.max((text_width + 2.0 * NODE_PADDING).ceil());
    }
    // Leave room for the borders of the outer nodes.
    let mut left = 2.0;
    for column in &mut columns {
        column.left = left;
        left += column.width + COLUMN_GAP;
    }
    let width = left - COLUMN_GAP + 2.0;
    html! {
        svg.graph.fitted[width <= MAX_FITTED_WIDTH] width=(width) height=(layout.height)
            viewBox={ "0 0 " (width) " " (layout.height) } role="img" aria-label="The dependencies between the jobs" {
            path.edges d=(edge_path(&layout, &columns, jobs.len())) {} "\n"
            @for (job, point) in jobs.iter().zip(&layout.points) {
                @let column = columns[point.column];
                g transform={ "translate(" (column.left) " " (point.y - NODE_HEIGHT / 2.0) ")" } {
                    @if !point.predecessors.is_empty() {
                        path.arrow d={ "M0 " (NODE_HEIGHT / 2.0) "l-" (ARROW_LENGTH) " -4v8z" } {}
                    }
                    (node(job, column.width))
                } "\n"
            }
        }
    }
}

/// Returns the SVG path of all edges. The first `node_count` points are nodes.
fn edge_path(layout: &Layout, columns: &[Column], node_count: usize) -> String {
    let mut path = String::new();
    for (index, point) in layout.points.iter().enumerate() {
        let (Column { left, width }, y) = (columns[point.column], point.y);
        let (start, end) = (left - COLUMN_GAP, left - ARROW_LENGTH);
        let middle = start.midpoint(end);
        // An edge ends at a node, and crosses the column of a waypoint.
        let right = if index < node_count { end } else { left + width };
        for start_y in point.predecessors.iter().map(|predecessor| layout.points[*predecessor].y) {
            path += &format!("M{start} {start_y}C{middle} {start_y} {middle} {y} {end} {y}H{right}");
        }
    }
    path
}

/// Draws a job's name and counts, above a bar that shows the states of its tasks.
fn node(job: &JobProgress, width: f64) -> Html {
    let counts = &job.counts;
    let task_counts =
        [job.reused, counts.completed - job.reused, counts.failed, counts.cancelled, counts.running, counts.waiting()];
    let (mut parts, mut left) = (Vec::new(), NODE_PADDING);
    for (state, count) in BAR_STATES.into_iter().zip(task_counts).filter(|(_, count)| *count > 0) {
        let part_width = (width - 2.0 * NODE_PADDING) * count as f64 / counts.total as f64;
        parts.push((state, format!("{left:.1}"), format!("{part_width:.1}")));
        left += part_width;
    }
    html! { g class={ "job " (job.state().name()) } {
        title { (printable(&job.name)) ": " (job.fraction()) " " (job.details()) }
        rect.box width=(width) height=(NODE_HEIGHT) rx="5" {}
        text.name x=(NODE_PADDING) y="18" { (job.short_name()) }
        text x=(NODE_PADDING) y="35" { (job.fraction()) " done" }
        @for (state, left, width) in parts { rect class=(state.name()) x=(left) y="42" width=(width) height="5" {} }
    } }
}

//! Runs the transcripts of the README and the manual, one test per page.

mod sites;

use std::fs;
use std::path::Path;

use titan_tests::transcript::{REPOSITORY, page_paths};

/// Defines a test for each page, which runs it at the given site, and lists the pages in `TESTED_PAGES`.
macro_rules! page_tests {
    ($($test:ident: $page_path:literal at $site:ident,)*) => {
        const TESTED_PAGES: &[&str] = &[$($page_path),*];

        $(
            #[test]
            fn $test() {
                sites::$site($page_path);
            }
        )*
    };
}

page_tests! {
    readme: "README.md" at ssh_hosts,
    tutorial: "docs/tutorial.md" at ssh_hosts,
    conda: "docs/guides/conda.md" at ssh_hosts,
    control: "docs/guides/control.md" at ssh_hosts,
    data: "docs/guides/data.md" at ssh_hosts,
    detach: "docs/guides/detach.md" at ssh_hosts,
    executor: "docs/guides/executor.md" at ssh_hosts,
    gnu_parallel: "docs/guides/gnu-parallel.md" at ssh_hosts,
    hosts: "docs/guides/hosts.md" at ssh_hosts,
    kernels: "docs/guides/kernels.md" at ssh_hosts,
    kubernetes: "docs/guides/kubernetes.md" at kubernetes,
    laptop: "docs/guides/laptop.md" at slow_link,
    map: "docs/guides/map.md" at ssh_hosts,
    monitoring: "docs/guides/monitoring.md" at ssh_hosts,
    persistent: "docs/guides/persistent.md" at ssh_hosts,
    pipelines: "docs/guides/pipelines.md" at ssh_hosts,
    projects: "docs/guides/projects.md" at ssh_hosts,
    python: "docs/guides/python.md" at ssh_hosts,
    recipes: "docs/guides/recipes.md" at ssh_hosts,
    rendering: "docs/guides/rendering.md" at ssh_hosts,
    results: "docs/guides/results.md" at ssh_hosts,
    resume: "docs/guides/resume.md" at ssh_hosts,
    scheduling: "docs/guides/scheduling.md" at ssh_hosts,
    services: "docs/guides/services.md" at ssh_hosts,
    slurm: "docs/guides/slurm.md" at slurm,
    split: "docs/guides/split.md" at ssh_hosts,
    troubleshooting: "docs/guides/troubleshooting.md" at ssh_hosts,
}

#[test]
fn every_page_with_a_transcript_has_a_test() {
    for page_path in page_paths() {
        let markdown = fs::read_to_string(Path::new(REPOSITORY).join(&page_path)).unwrap();
        let has_transcript = markdown.lines().any(|line| line.trim_start().starts_with("```console"));
        assert_eq!(TESTED_PAGES.contains(&page_path.as_str()), has_transcript, "{page_path}");
    }
}

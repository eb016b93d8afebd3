//! Tests for `titan batch --dry-run --dot`.

use titan_tests::test_env::TestEnv;

const PIPELINE: &str = r#"
name = 'say "hi" \'
[[job]]
name = "split"
shell = "touch parts/a parts/b"
outputs = ["parts/*"]
[[job]]
name = "each-part"
array = { part = { glob = "parts/*", from = "split" } }
inputs = [{ job = "split" }]
shell = "true {part}"
"#;

#[test]
fn graph_has_each_job_and_dependency_once_and_follows_the_plan() {
    let env = TestEnv::new();
    env.write("b.toml", PIPELINE);
    let graph = |options: &str| {
        env.run_titan(&format!("batch --dry-run --dot {options} b.toml")).assert_exit_code(0).stdout_text()
    };
    let expected = r#"digraph "say \"hi\" \\" {
  rankdir=LR
  node [shape=box]
  "split" [label="split\n1 task"]
  "each-part" [label="each-part\ntasks known at run time"]
  "split" -> "each-part"
}
"#;
    assert_eq!(graph(""), expected);
    assert!(!env.path("parts").exists());
    env.run_titan("batch --until each-part b.toml").assert_exit_code(0);
    assert_eq!(graph(""), expected);
    let planned = graph("--reuse");
    assert!(planned.contains(r#"label="each-part\n2 tasks, reused", style=filled"#), "{planned}");
    env.run_titan("batch --dot b.toml").assert_exit_code(2).assert_stderr_contains("--dry-run");
}

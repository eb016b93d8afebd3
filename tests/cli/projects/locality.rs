//! Tests that tasks run on the host that has their inputs.

use titan_tests::budget::BudgetPermit;
use titan_tests::test_env::TestEnv;
use titan_tests::test_env::shell_hosts::{THREE_HOSTS, write_shell_cluster};

const OUTPUT_BYTES: u64 = 1_000_000;

#[test]
fn successor_runs_where_its_input_was_written_without_an_upload() {
    let _permit = BudgetPermit::acquire(THREE_HOSTS.len());
    for command in ["--metrics metrics", "--detach && $titan attach"] {
        let env = TestEnv::new();
        // With a slot for every successor, none has to wait for its host.
        write_shell_cluster(&env, &THREE_HOSTS, /* slots */ 6);
        let writers = THREE_HOSTS.map(|host| {
            format!(
                "[[job]]\nname = '{host}'\nwhere = 'name={host}'\noutputs = ['{host}.bin']\n\
                 shell = 'head -c {OUTPUT_BYTES} /dev/urandom > {host}.bin'\n"
            )
        });
        // In this order, `least-loaded` would misplace some of the tasks.
        let reader = "[[job]]\nname = 'read'\nafter = ['alpha', 'beta', 'gamma']\ninputs = ['{host}.bin']\n\
                      array = { host = ['alpha', 'beta', 'gamma'], n = [1, 2] }\noutputs = ['{host}.{n}']\n\
                      shell = 'test $HOST_NAME = {host} && cksum {host}.bin > {host}.{n}'\n";
        env.write("jobs.toml", writers.concat() + reader);
        env.run_sh(&format!("$titan batch jobs.toml --cluster c.toml {command}")).assert_exit_code(0);
        env.run_sh("for host in alpha beta gamma; do cksum $host.bin | cmp - $host.2 || exit; done")
            .assert_exit_code(0);
        if command.contains("metrics") {
            let metrics = env.read_text("metrics");
            let sent_lines = metrics.lines().filter(|line| line.starts_with("titan_host_sent_bytes_total"));
            let sent_bytes: u64 = sent_lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum();
            assert!((1..OUTPUT_BYTES).contains(&sent_bytes), "{metrics}");
        }
        env.wait_for_cleanup();
    }
}

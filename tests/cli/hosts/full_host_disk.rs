//! Tests that a host's caches give way to tasks when its disk fills, and that storing a result needs no second copy.
//!
//! Each test is a shell script, because the small disk exists only in its mount namespace.

use titan_tests::test_env::{ProcessOutput, TestEnv};

const PRELUDE: &str = r#"set -e
top=$PWD; disk=$top/disk; cache=$disk/cache/titan
export TITAN_CLUSTER=$top/c.toml
mkdir -p $cache project; chmod 700 $cache; cp ~/.cache/titan/agent-* $cache; cd project
# Downloads must not escape to this fallback.
mount -t tmpfs -o ro none /var/tmp
set_free_mb() { mount -o remount,size=$(($(df -k --output=used $disk | tail -1) + $1 * 1000))k $disk; }
random_mb() { head -c ${1}000000 /dev/urandom; }
wait_until() { until eval "$1" 2>/dev/null; do sleep 0.05; done; }
wait_for_agent_exit() { wait_until '! ls $cache/.in-use-* >/dev/null'; }
fill_cache_mb() { set_free_mb 2000; random_mb $1 > old; $titan map -q -i {} true ::: old; wait_for_agent_exit; }
"#;

/// Runs `script` with a host whose cache and task directories share a disk, and asserts that it succeeds.
#[track_caller]
fn run_with_small_host(script: &str) -> Option<ProcessOutput> {
    let env = TestEnv::new();
    let disk = env.path("disk").display().to_string();
    let variables = format!("'TMPDIR={disk}', 'XDG_CACHE_HOME={disk}/cache', 'XDG_STATE_HOME={disk}/state'");
    env.write_cluster(format!("[[host]]\nname = 'alpha'\ncommand = ['env', {variables}, 'sh']\nslots = 1\n"));
    Some(env.run_sh_with_small_disk("disk", 4 << 30, &format!("{PRELUDE}{script}"))?.assert_exit_code(0))
}

#[test]
fn chain_runs_in_the_space_of_one_step() {
    let script = r#"
        random_mb 2 > f0; input='"f0"'
        for i in 1 2 3 4 5; do
            printf '[[job]]\nname = "j%s"\ninputs = [%s]\nshell = "(echo; cat f%s) > f%s"\noutputs = ["f%s"]\n' \
                $i "$input" $((i - 1)) $i $i
            input="{ job = \"j$i\" }"
        done > b.toml
        set_free_mb 7; $titan batch b.toml; tail -c 2000000 f5 | cmp - f0"#;
    let Some(output) = run_with_small_host(script) else { return };
    output.assert_stderr_excludes("runs the task again");
}

#[test]
fn full_disk_makes_room_for_a_download_a_copy_and_an_output() {
    run_with_small_host(
        r#"
        random_mb 3 > new
        for options in '-i new' '--base new' '--base new --setup true'; do
            fill_cache_mb 8; set_free_mb 0
            # The task's status hides a failed write.
            $titan map $options -n0 -o copy -s 'cat new > copy; true' ::: 1
            cmp new copy; rm copy; wait_for_agent_exit
        done"#,
    );
}

#[test]
fn detached_batch_makes_room_too() {
    run_with_small_host(
        "fill_cache_mb 30; set_free_mb 1; random_mb 3 > new
        $titan map --detach -i {} -o copy -s 'cp {} copy' ::: new; $titan attach; cmp new copy",
    );
}

#[test]
fn cache_makes_room_for_a_new_agent() {
    run_with_small_host("fill_cache_mb 30; rm $cache/agent-*; set_free_mb 0; $titan map true ::: 1; ls $cache/agent-*");
}

#[test]
fn inputs_of_queued_tasks_do_not_fill_the_disk() {
    run_with_small_host(
        "for i in $(seq 40); do random_mb 1 > in$i; done; set_free_mb 5
        $titan map -k -i {} cksum ::: in* > sums; cksum in* | cmp - sums",
    );
}

#[test]
fn task_that_outruns_the_eviction_runs_again_only_if_that_is_allowed() {
    let script = r#"
        # A real write could be slow enough for the eviction to win, so this task only checks the free space.
        reserve='[ $(df -k --output=avail . | tail -1) -gt 21000 ] || { echo No space left on device >&2; exit 1; }'
        for options in '' --idempotent '--retries 1'; do
            fill_cache_mb 2; set_free_mb 20; : > $top/starts; status=0
            $titan map $options -o out -s "echo >> $top/starts; $reserve; echo {} > out" ::: 1 || status=$?
            echo "exit $status after $(wc -l < $top/starts)"; wait_for_agent_exit
        done
        # Without a cache to blame, a failure is final.
        ! $titan map --idempotent -o {} -s "echo >> $top/last; fallocate -l 50000000 {}" ::: huge || exit 1
        wc -l < $top/last"#;
    let Some(output) = run_with_small_host(script) else { return };
    assert_eq!(output.stdout_text(), "exit 1 after 1\nexit 0 after 2\nexit 0 after 2\n1\n");
}

#[test]
fn error_about_a_full_disk_names_the_files_that_wait_on_the_host() {
    let script = r#"
        $titan map -q -n0 -s 'head -c 3000000 /dev/zero > model' ::: 1; wait_for_agent_exit; set_free_mb 1
        random_mb 3 > new; ! $titan map -i {} true ::: new"#;
    let Some(output) = run_with_small_host(script) else { return };
    output.assert_stderr_contains("2.9 MiB").assert_stderr_contains("titan fetch");
}

#[test]
fn eviction_spares_kept_files_and_the_inputs_of_another_batch() {
    run_with_small_host(
        r#"
        fill_cache_mb 5
        $titan map -q -o out -s 'echo {} | tee out > unfetched' ::: 1; wait_for_agent_exit
        mkdir -p $cache/venvs/old $cache/projects/0-1000000-0/files
        random_mb 1 | tee $cache/venvs/old/.titan-complete > $cache/projects/0-1000000-0/files/file
        touch -d '2 days ago' $cache/venvs/old/.titan-complete
        echo first > first; random_mb 1 > queued
        $titan map -k -i {} -s "until test -e $top/go; do sleep 0.05; done; cksum {}" ::: first queued > sums &
        queued_blob() { find $cache/blobs/?? -size 1000000c | grep -q .; }
        wait_until queued_blob; set_free_mb 0
        $titan map -o {} -s 'head -c 6000000 /dev/zero > {}' ::: large
        queued_blob; test -s $cache/kept/*/expiring/*/unfetched; test ! -e $cache/venvs/old; test ! -e $cache/projects/0-*
        touch $top/go; wait $!; cksum first queued | cmp - sums"#,
    );
}

/// Returns a script in which `command` writes `out` on a host with 8 MB free, after titan was killed.
fn store_result_script(command: &str) -> String {
    format!(
        r#"
        random_mb 6 > $top/expected; fill_cache_mb 1; set_free_mb 7
        $titan map --heartbeat 500ms --unhealthy-after 2s --lease 4s -o {{}} \
            -s "echo >> $top/starts; until test -e $top/go; do sleep 0.05; done; {command}" ::: out &
        wait_until '$titan status | grep -q "1 running" && test -s $top/starts'
        kill -9 $!; touch $top/go; wait_for_agent_exit
        "#
    )
}

#[test]
fn result_that_fits_only_once_is_stored() {
    // The output file leaves too little room for stdout, unless the cache is evicted.
    let script = store_result_script("cp $top/expected {}; head -c 1500000 $top/expected");
    run_with_small_host(&format!(
        r#"{script} $titan resume > printed; cmp out $top/expected; head -c 1500000 out | cmp - printed
        test "$(wc -l < $top/starts)" = 1; wait_for_agent_exit; test -z "$(ls $cache/kept)""#
    ));
}

#[test]
fn damaged_stored_result_runs_again_with_a_warning() {
    for damage in
        ["printf damage | dd of=$(ls $cache/kept/*/*/out) conv=notrunc", "truncate -s 20 $cache/kept/*/results-*/*"]
    {
        let script = store_result_script("cp $top/expected {}");
        let script = format!("{script} {damage}; set_free_mb 8; $titan resume; cmp out $top/expected");
        let Some(output) = run_with_small_host(&script) else { return };
        output.assert_stderr_count(1, "a stored result is damaged, so its task runs again: ");
    }
}

#[test]
fn large_input_avoids_a_small_tmp_unless_the_cluster_file_names_the_directory() {
    let script = r#"set -e
        mkdir project; cd project; head -c 6000000 /dev/urandom > data
        # The test's own files may be in /tmp, so the host reaches them through /mnt.
        login="mount --rbind $PWD/.. /mnt && cd /mnt && mount -t tmpfs -o size=4m none /tmp && exec env -u TMPDIR \
            HOME=/mnt/disk XDG_CACHE_HOME=/mnt/disk/cache XDG_STATE_HOME=/mnt/disk/state sh"
        echo "$login" > ../login
        on_host() {
            printf '[[host]]\nname = "a"\ncommand = ["unshare", "-m", "sh", "%s"]\n%s\n' $PWD/../login "$1" > ../c.toml
            $titan map --cluster ../c.toml --wait-for-hosts 0 -i {} -s 'test -s {} && pwd' ::: data
        }
        on_host '' | grep -v ^/tmp/
        on_host 'scratch = "~/new/dir"' | grep ^/mnt/disk/new/dir/
        ! on_host 'scratch = "/tmp"'"#;
    let Some(output) = TestEnv::new().run_sh_with_small_disk("disk", 1 << 30, script) else { return };
    output.assert_exit_code(0).assert_stderr_contains("set 'scratch' for the host in the cluster file");
}

//! Local write errors fail no task, and the next `titan resume` or `titan attach` delivers what is left.

use std::fs;

use titan_tests::budget::Permit;
use titan_tests::test_env::Desk;
use titan_tests::test_env::batches::{begun, count, start};
use titan_tests::test_env::hosts::{task_script, wait_for_starts, write_cluster};

#[test]
fn files_and_output_are_delivered_once_the_disk_has_space() {
    for (options, first, second) in
        [("", "test $? = 4", "resume"), ("--detach --cluster ../c.toml >&2", "$titan attach; test $? = 4", "attach")]
    {
        let _permit = Permit::acquire(1);
        let desk = Desk::new();
        write_cluster(&desk, &["alpha"], 2);
        let script = format!(
            "cd small; $titan map {options} -k -o o{{}} -s '{}; yes | head -c 400k > o{{}}' ::: 1 2 3 4
             {first} && mount -o remount,size=9m $PWD && $titan {second} && cat o? | wc -c",
            task_script(&desk, 4)
        );
        let Some(outcome) = desk.sh_with_small_disk("small", 1 << 20, &script) else { return };
        let outcome = outcome.expect(0);
        outcome.says_times(1, "error: cannot write").says("disk space").never_says("--retry-failed");
        assert_eq!(outcome.text(), "1\n2\n3\n4\n1638400\n");
        assert_eq!((begun(&desk).into_values().sum::<usize>(), count(&desk, "COMPLETED")), (4, 4));
        desk.wait_until_tidy();
    }
}

#[test]
fn output_is_exact_after_the_disk_of_stdout_or_of_the_batch_was_full() {
    for (first, second) in [
        ("out=small/out; $titan map -k seq ::: $counts", "resume"),
        ("export XDG_STATE_HOME=$PWD/small; $titan map -k seq ::: $counts", "resume"),
        (
            "export XDG_STATE_HOME=$PWD/small; $titan map -k --detach --cluster c.toml seq ::: $counts; $titan attach",
            "attach",
        ),
    ] {
        let _permit = Permit::acquire(1);
        let desk = Desk::new();
        write_cluster(&desk, &["alpha"], 1);
        let script = format!(
            "out=out counts='100000 300000 5'; {first} > $out
             test $? = 4 && mount -o remount,size=20m small && $titan {second} >> $out 2> second && for n in $counts; do seq $n; done | cmp - $out"
        );
        let Some(outcome) = desk.sh_with_small_disk("small", 1 << 20, &script) else { return };
        outcome.expect(0).says("No space left");
        assert!(!desk.text("second").contains("No space left"), "{}", desk.text("second"));
        desk.wait_until_tidy();
    }
}

#[test]
fn attach_neither_recreates_a_moved_project_nor_fails_a_task_whose_path_is_taken() {
    let _permit = Permit::acquire(1);
    let desk = Desk::new();
    write_cluster(&desk, &["alpha"], 1);
    desk.sh("mkdir old; cd old; $titan map --detach --cluster ../c.toml -o {} touch {} ::: a b").expect(0);
    desk.sh("mv old new; cd new; $titan attach").expect(2).says("working directory").says("symlink");
    assert!(!desk.path("old").exists());
    desk.sh("ln -s new old; mkdir new/a; $titan attach").expect(4).says("a directory with that name already exists");
    assert!(desk.path("new/b").is_file());
    desk.sh("rmdir new/a; $titan attach").expect(0).never_says("cannot write");
    assert!(desk.path("new/a").is_file());
    desk.wait_until_tidy();
}

#[test]
fn a_project_that_is_moved_while_its_batch_runs_is_not_recreated() {
    let desk = Desk::new();
    let script = format!("{} > out", task_script(&desk, 0));
    fs::create_dir(desk.path("old")).unwrap();
    let running = start(&desk, &format!("env -C old $titan map -o out -s '{script}' ::: 1"));
    wait_for_starts(&desk, 1);
    fs::rename(desk.path("old"), desk.path("new")).unwrap();
    desk.unblock();
    running.wait().expect(4).says("moved or deleted");
    desk.run("resume").expect(2).says("working directory");
    assert!(!desk.path("old").exists());
    desk.sh("mv new old; $titan resume").expect(0);
    assert_eq!((desk.text("old/out").as_str(), begun(&desk)["1"]), ("1\n", 1));
}

#[test]
fn a_job_runs_on_resume_once_the_files_that_it_needs_are_delivered() {
    let desk = Desk::new();
    let first =
        format!("name = 'a'\nshell = 'echo a >> {}; echo text > f'\noutputs = ['f']", desk.path("begun").display());
    desk.write("b.toml", format!("[[job]]\n{first}\n[[job]]\nname = 'b'\nafter = ['a']\nshell = 'cat f'\n"));
    desk.sh("mkdir f; $titan batch b.toml").expect(4);
    assert_eq!(count(&desk, "FAILED"), 0);
    assert_eq!(desk.sh("rmdir f; $titan resume").expect(0).text(), "text\n");
    assert_eq!(begun(&desk)["a"], 1);
}

#[test]
fn a_service_restarts_for_a_task_whose_result_had_no_room() {
    let desk = Desk::new();
    let job = "[[job]]\nname = 'a'\nafter = ['db']\nshell = 'head -c 3M /dev/zero'\n";
    desk.write("b.toml", format!("[[service]]\nname = 'db'\nshell = 'sleep 600'\n{job}"));
    let script = "export XDG_STATE_HOME=$PWD/small; $titan batch -j2 b.toml
                  test $? = 4 && mount -o remount,size=20m small && $titan resume";
    let Some(outcome) = desk.sh_with_small_disk("small", 1 << 20, script) else { return };
    assert_eq!(outcome.expect(0).stdout.len(), 3 << 20);
}

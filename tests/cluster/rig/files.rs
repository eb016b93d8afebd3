//! Files over real sshd: outputs are the same as here, contents are sent once and kept between batches, and nothing is
//! left behind.

use std::os::unix::fs::PermissionsExt;

use super::{map, scene_with, titan};
use titan_tests::scene::CLEAN_SPAN;

const THREE: [&str; 3] = ["alpha", "beta", "gamma"];

#[test]
fn three_hosts_give_back_what_this_machine_does() {
    let Some(scene) = scene_with(3) else { return };
    let names: Vec<String> = (0..12).map(|number| format!("in/{number} it's.txt")).collect();
    for name in &names {
        scene.write(name, &name.repeat(1_000));
    }
    let values = names.iter().map(String::as_str);
    let script = "tr a-z A-Z < {} > out/{/}; cksum < out/{/}";
    let words = ["-k", "-i", "{}", "-o", "out/{/}", "-s", script, ":::"];
    let words: Vec<&str> = words.into_iter().chain(values).collect();
    let here = titan(&scene, &[&["map", "--local"], &words[..]].concat()).expect(0);
    let made = scene.files_in("out");
    assert_eq!(made.len(), 12);
    std::fs::remove_dir_all(scene.rig.laptop().work_dir().join("out")).unwrap();
    assert_eq!(map(&scene, &THREE, &words).expect(0).text(), here.text());
    assert_eq!(scene.files_in("out"), made);
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn a_content_is_sent_once_and_kept_for_the_next_batch() {
    let Some(scene) = scene_with(1) else { return };
    scene.write("data", &"0123456789abcdef".repeat(1 << 16));
    let words = ["-n0", "--base", "data", "-i", "data", "wc", "-c", "data", ":::", "1", "2", "3"];
    for _ in 0..2 {
        assert_eq!(map(&scene, &["alpha"], &words).expect(0).text(), "1048576 data\n".repeat(3));
        let kept = scene.rig.host("alpha").exec("ls /home/worker/.cache/titan/blobs/* | wc -l");
        assert_eq!(String::from_utf8_lossy(&kept.stdout).trim(), "1");
    }
    // A content that was damaged there is noticed and sent again.
    let damage = "for f in /home/worker/.cache/titan/blobs/*/*; do printf X | dd of=$f conv=notrunc; done";
    scene.rig.exec("alpha", damage);
    let words = ["-n0", "-i", "data", "head", "-c", "4", "data", ":::", "1"];
    assert_eq!(map(&scene, &["alpha"], &words).expect(0).text(), "0123");
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn what_was_forgotten_is_told_before_anything_starts() {
    let Some(scene) = scene_with(1) else { return };
    scene.write("a.mov", "x");
    let script = scene.write("x.sh", "#!/bin/sh\ncat \"$1\"\n");
    std::fs::set_permissions(&script, PermissionsExt::from_mode(0o755)).unwrap();
    let map = |words: &[&str]| map(&scene, &["alpha"], words);
    let told = "is a local file, but tasks run on alpha: add";
    map(&["cat", ":::", "a.mov"]).expect(2).says(&format!("'a.mov' {told} -i {{}} to upload the file, or --sync"));
    map(&["-i", "{}", "./x.sh", ":::", "a.mov"]).expect(2).says(&format!("'./x.sh' {told} --base ./x.sh"));
    assert_eq!(map(&["-i", "{}", "--base", "./x.sh", "./x.sh", ":::", "a.mov"]).expect(0).text(), "x");
    assert_eq!(map(&["--no-stage-check", "echo", ":::", "a.mov"]).expect(0).text(), "a.mov\n");
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn a_full_disk_there_fails_with_a_sentence_and_the_rest_goes_elsewhere() {
    let Some(scene) = scene_with(2) else { return };
    scene.write("large", &"x".repeat(8 << 20));
    scene.rig.host("alpha").exec("mount -t tmpfs -o size=1m none /tmp");
    let words = ["-n0", "-j1", "-i", "large", "-s", "echo $TITAN_HOST", ":::", "1", "2", "3", "4"];
    assert_eq!(map(&scene, &["alpha", "beta"], &words).expect(0).text(), "beta\n".repeat(4));
    let words = ["-n0", "-i", "large", "true", ":::", "1"];
    map(&scene, &["alpha"], &words).expect(1).says("No space left on device");
}

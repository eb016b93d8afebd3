//! Films of `titan run zoom`.

use std::fs;

use titan_tests::program;
use titan_tests::test_env::Desk;
use titan_tests::test_env::picture::read_png;

/// A film that takes a second.
const FILM: &str = "run zoom --view minibrot --palette gray --size 48x32 --seconds 2 --fps 6 --iterations 900";

/// An encoder that keeps what it was told and given.
const ENCODER: &str = "#!/bin/sh\n[ \"$2\" = -encoders ] && exec echo \"V..... $CODEC\"\necho \"$@\" > words\nfor last; do :; done\ncat > \"$last\"\n";

#[test]
fn frames_are_the_same_however_they_are_written() {
    let desk = Desk::new();
    desk.run(&format!("{FILM} -o film.y4m --frames frames")).expect(0);
    desk.run(&format!("{FILM} -o again.y4m --local 2")).expect(0);
    let film = desk.read("film.y4m");
    let header = b"YUV4MPEG2 W48 H32 F6:1 Ip A1:1 C420jpeg XCOLORRANGE=LIMITED\n";
    assert!(film.starts_with(header) && film == desk.read("again.y4m"));
    assert_eq!(film.len(), header.len() + 12 * (6 + 48 * 32 * 3 / 2));
    assert_eq!(fs::read_dir(desk.path("frames")).unwrap().count(), 12);
    // The last frame shows the same place as a picture does. With this palette only the inside is black.
    desk.run("run mandelbrot --view minibrot --palette gray --size 48x32 --iterations 900 -o last.png").expect(0);
    let [last, before, picture] = ["frames/00012.png", "frames/00011.png", "last.png"]
        .map(|name| read_png(&desk.path(name)).pixels().map(|pixel| pixel.0[0] < 8).collect::<Vec<bool>>());
    let differing = |one: &[bool], other: &[bool]| one.iter().zip(other).filter(|(one, other)| one != other).count();
    let inside = picture.iter().filter(|is_inside| **is_inside).count();
    assert!(inside > 50 && differing(&last, &picture) < inside / 2, "{inside} {}", differing(&last, &picture));
    assert!(differing(&before, &picture) > differing(&last, &picture));
    desk.wait_until_tidy();
}

#[test]
fn an_encoder_makes_the_film_and_without_one_there_are_pictures() {
    let desk = Desk::new();
    desk.run(&format!("{FILM} -o film.y4m")).expect(0);
    program::write(&desk.path("ffmpeg"), ENCODER.as_bytes());
    desk.sh(&format!("CODEC=mpeg4 PATH=$PWD:$PATH $titan {FILM} -o film.mkv")).expect(0).says("browsers may not play");
    desk.sh(&format!("CODEC=libvpx-vp9 PATH=$PWD:$PATH $titan {FILM} -o film.mkv")).expect(0).says_times(0, "browsers");
    // Gray has the same bytes in both color matrices.
    assert!(desk.read("film.mkv") == desk.read("film.y4m"));
    for arguments in ["-f yuv4mpegpipe -i - -vf setparams=colorspace=bt709", "-c:v libvpx-vp9", "-f matroska"] {
        assert!(desk.text("words").contains(arguments), "{arguments}");
    }
    // One fails at once, one in the middle of the film, and one when it has it all.
    let film = FILM.replace("--fps 6", "--fps 60");
    for reads in ["", "head -c 9999 > start", "cat > all"] {
        let script = format!("#!/bin/sh\n{reads}\necho 'Unknown encoder libx264' >&2\nexit 1\n");
        program::write(&desk.path("ffmpeg"), script.as_bytes());
        let failed = desk.sh(&format!("PATH=$PWD:$PATH $titan {film} -o bad.mp4")).expect(4);
        assert!(failed.stderr.contains("ffmpeg failed: Unknown encoder libx264"), "{reads}: {}", failed.stderr);
        assert!(failed.stderr.contains(".y4m") && !desk.path("bad.mp4").exists());
    }
    fs::remove_file(desk.path("ffmpeg")).unwrap();
    // A PATH with nothing but what titan's own agent needs.
    desk.sh(&format!("mkdir bin; PATH=$PWD/bin $titan {FILM} -o film.mp4"))
        .expect(0)
        .says(if cfg!(target_vendor = "apple") { "brew install ffmpeg" } else { "sudo apt install ffmpeg" })
        .says("-framerate 6 -i film/%05d.png -frames:v 12 ");
    assert_eq!(fs::read_dir(desk.path("film")).unwrap().count(), 12);
    desk.wait_until_tidy();
}

#[test]
fn raw_video_is_bt_601_and_encoded_video_is_bt_709() {
    let desk = Desk::new();
    program::write(&desk.path("ffmpeg"), ENCODER.as_bytes());
    fs::write(desk.path("red.map"), "255 0 0\n").unwrap();
    for (output, yuv) in [("a.y4m", [81, 90, 240]), ("a.mp4", [63, 102, 240])] {
        let video = "run zoom --center 1,1 --from 0.1 --to 0.01 --size 2x2 --seconds 1 --fps 1 --palette red.map";
        desk.sh(&format!("PATH=$PWD:$PATH $titan {video} -o {output}")).expect(0);
        assert_eq!(desk.read(output).last_chunk(), Some(&yuv), "{output}");
    }
}

#[test]
fn a_film_that_was_interrupted_is_gone_on_with() {
    let desk = Desk::new();
    desk.run(&format!("{FILM} -o whole.y4m")).expect(0);
    let mut running = desk.start_faulty("block:3..", &format!("{FILM} -v -o film.y4m"));
    running.wait_for_times(3, ": done in ");
    running.signal(rustix::process::Signal::INT);
    running.wait().expect(130);
    desk.run("resume").expect(0);
    assert!(desk.read("film.y4m") == desk.read("whole.y4m"));
    desk.wait_until_tidy();
}

#[test]
fn films_that_cannot_be_are_refused_with_a_way_out() {
    let desk = Desk::new();
    for (options, said) in [
        ("--size 31x30", "32x30"),
        ("--to 50", "--from 3 --to 1e-20"),
        ("--from x", "to start with the whole set"),
        ("--seconds 0", "specify the duration in seconds, such as 60"),
        ("--fps 0", "expected an integer from 1 to 240"),
        ("--to 1e-6000", "below the minimum of 1e-5000"),
        ("-o film.avi", ".mp4, .m4v, .mkv, .webm, .mov or .y4m"),
    ] {
        desk.run(&format!("run zoom {options}")).expect(2).says(said);
    }
    assert!(desk.run("run zoom --preview --dry-run").expect(0).text().contains("frames 1 to "));
}

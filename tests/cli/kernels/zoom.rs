//! Tests of `titan run zoom`, which renders videos.

use std::fs;

use titan_tests::program;
use titan_tests::test_env::TestEnv;
use titan_tests::test_env::images::read_png;

/// Arguments for a small video of 12 frames that renders in about a second.
const VIDEO_ARGS: &str = "run zoom --view minibrot --palette gray --size 48x32 --seconds 2 --fps 6 --iterations 900";

/// A fake `ffmpeg` that saves its arguments to the file `words`, and copies stdin to the output file. When asked for
/// its encoders, it lists only `$CODEC`.
const FAKE_FFMPEG: &str = "#!/bin/sh\n[ \"$2\" = -encoders ] && exec echo \"V..... $CODEC\"\necho \"$@\" > words\nfor last; do :; done\ncat > \"$last\"\n";

#[test]
fn video_is_reproducible_and_last_frame_matches_still_image() {
    let env = TestEnv::new();
    env.run_titan(&format!("{VIDEO_ARGS} -o film.y4m --frames frames")).assert_exit_code(0);
    env.run_titan(&format!("{VIDEO_ARGS} -o again.y4m --local 2")).assert_exit_code(0);
    let video = env.read("film.y4m");
    let header = b"YUV4MPEG2 W48 H32 F6:1 Ip A1:1 C420jpeg XCOLORRANGE=LIMITED\n";
    assert!(video.starts_with(header) && video == env.read("again.y4m"));
    // Each frame has the 6-byte marker "FRAME\n", and 1.5 bytes per pixel.
    assert_eq!(video.len(), header.len() + 12 * (6 + 48 * 32 * 3 / 2));
    assert_eq!(fs::read_dir(env.path("frames")).unwrap().count(), 12);
    // The last frame shows the same view as a still image. Compare masks of the pixels that are inside the Mandelbrot
    // set, which are the only black ones with this palette.
    env.run_titan("run mandelbrot --view minibrot --palette gray --size 48x32 --iterations 900 -o last.png")
        .assert_exit_code(0);
    let [last_frame_mask, previous_frame_mask, still_image_mask] = ["frames/00012.png", "frames/00011.png", "last.png"]
        .map(|name| read_png(&env.path(name)).pixels().map(|pixel| pixel.0[0] < 8).collect::<Vec<bool>>());
    let count_differences = |a: &[bool], b: &[bool]| a.iter().zip(b).filter(|(a, b)| a != b).count();
    let inside_count = still_image_mask.iter().filter(|is_inside| **is_inside).count();
    assert!(
        inside_count > 50 && count_differences(&last_frame_mask, &still_image_mask) < inside_count / 2,
        "{inside_count} {}",
        count_differences(&last_frame_mask, &still_image_mask)
    );
    assert!(
        count_differences(&previous_frame_mask, &still_image_mask)
            > count_differences(&last_frame_mask, &still_image_mask)
    );
    env.wait_for_cleanup();
}

#[test]
fn encodes_with_ffmpeg_or_falls_back_to_frame_files() {
    let env = TestEnv::new();
    env.run_titan(&format!("{VIDEO_ARGS} -o film.y4m")).assert_exit_code(0);
    program::write_executable(&env.path("ffmpeg"), FAKE_FFMPEG.as_bytes());
    // Titan warns if the only available encoder produces videos that browsers cannot play.
    env.run_sh(&format!("CODEC=mpeg4 PATH=$PWD:$PATH $titan {VIDEO_ARGS} -o film.mkv"))
        .assert_exit_code(0)
        .assert_stderr_contains("browsers may not play");
    env.run_sh(&format!("CODEC=libvpx-vp9 PATH=$PWD:$PATH $titan {VIDEO_ARGS} -o film.mkv"))
        .assert_exit_code(0)
        .assert_stderr_count(0, "browsers");
    // The fake encoder copies its input, which uses the BT.709 color matrix. The raw video uses BT.601, but gray has
    // the same bytes in both.
    assert!(env.read("film.mkv") == env.read("film.y4m"));
    for args in ["-f yuv4mpegpipe -i - -vf setparams=colorspace=bt709", "-c:v libvpx-vp9", "-f matroska"] {
        assert!(env.read_text("words").contains(args), "{args}");
    }
    // Make the encoder fail before reading any input, partway through the video, or after reading all of it.
    let long_video_args = VIDEO_ARGS.replace("--fps 6", "--fps 60");
    for read_command in ["", "head -c 9999 > start", "cat > all"] {
        let script = format!("#!/bin/sh\n{read_command}\necho 'Unknown encoder libx264' >&2\nexit 1\n");
        program::write_executable(&env.path("ffmpeg"), script.as_bytes());
        let output = env.run_sh(&format!("PATH=$PWD:$PATH $titan {long_video_args} -o bad.mp4")).assert_exit_code(4);
        assert!(output.stderr.contains("ffmpeg failed: Unknown encoder libx264"), "{read_command}: {}", output.stderr);
        assert!(output.stderr.contains(".y4m") && !env.path("bad.mp4").exists());
    }
    fs::remove_file(env.path("ffmpeg")).unwrap();
    // Without ffmpeg, titan writes one image per frame and shows how to encode them. Use an empty `PATH` directory, so
    // that titan cannot find an installed ffmpeg.
    env.run_sh(&format!("mkdir bin; PATH=$PWD/bin $titan {VIDEO_ARGS} -o film.mp4"))
        .assert_exit_code(0)
        .assert_stderr_contains(if cfg!(target_vendor = "apple") {
            "brew install ffmpeg"
        } else {
            "sudo apt install ffmpeg"
        })
        .assert_stderr_contains("-framerate 6 -i film/%05d.png -frames:v 12 ");
    assert_eq!(fs::read_dir(env.path("film")).unwrap().count(), 12);
    env.wait_for_cleanup();
}

#[test]
fn raw_video_is_bt_601_and_encoded_video_is_bt_709() {
    let env = TestEnv::new();
    program::write_executable(&env.path("ffmpeg"), FAKE_FFMPEG.as_bytes());
    fs::write(env.path("red.map"), "255 0 0\n").unwrap();
    // Render one pure red frame of 2x2 pixels. The last three bytes of the file are then its Y, U and V values.
    for (output_name, expected_yuv) in [("a.y4m", [81, 90, 240]), ("a.mp4", [63, 102, 240])] {
        let video_args = "run zoom --center 1,1 --from 0.1 --to 0.01 --size 2x2 --seconds 1 --fps 1 --palette red.map";
        env.run_sh(&format!("PATH=$PWD:$PATH $titan {video_args} -o {output_name}")).assert_exit_code(0);
        assert_eq!(env.read(output_name).last_chunk(), Some(&expected_yuv), "{output_name}");
    }
}

#[test]
fn video_format_of_batch_job_is_checked_before_rendering() {
    let env = TestEnv::new();
    let params = "{ view = 'titan', size = '16x16', seconds = 1 }";
    env.write("job.toml", format!("[[job]]\nname = 'v'\nkernel = 'zoom'\nparams = {params}\noutputs = ['a.gif']\n"));
    env.run_titan("batch --check job.toml")
        .assert_exit_code(2)
        .assert_stderr_contains("a.gif: the video file extension")
        .assert_stderr_contains("job.toml:5:");
}

#[test]
fn batch_job_warns_about_missing_ffmpeg_and_resumes_with_it() {
    let env = TestEnv::new();
    let job = "[[job]]\nname = 'v'\nkernel = 'zoom'\nparams = { view = 'titan', size = '16x16', seconds = 1 }\n";
    let warning = "job 'v' cannot write its video until ffmpeg is installed";
    for (output, exit_code, warning_count) in [("a.y4m", 0, 0), ("a.mp4", 4, 1)] {
        env.write("job.toml", format!("{job}outputs = ['{output}']\n"));
        env.run_sh("PATH=$PWD $titan batch job.toml")
            .assert_exit_code(exit_code)
            .assert_stderr_count(warning_count, warning);
    }
    program::write_executable(&env.path("ffmpeg"), FAKE_FFMPEG.as_bytes());
    env.run_sh("PATH=$PWD:$PATH $titan resume").assert_exit_code(0);
    assert_eq!(env.read("a.mp4").len(), env.read("a.y4m").len());
}

#[test]
fn broken_ffmpeg_is_reported_before_rendering() {
    let env = TestEnv::new();
    let params = "{ view = 'titan', size = '16x16', seconds = 1 }";
    env.write("job.toml", format!("[[job]]\nname = 'v'\nkernel = 'zoom'\nparams = {params}\noutputs = ['a.mp4']\n"));
    for (script, reason) in [
        ("#!/bin/sh\necho 'libavcodec is missing' >&2; exit 127", "libavcodec is missing"),
        ("#!/bin/sh\nkill -KILL $$", "signal: 9"),
        ("#!/no/such/loader\n", "cannot start it"),
    ] {
        program::write_executable(&env.path("ffmpeg"), script.as_bytes());
        for args in [VIDEO_ARGS, "batch job.toml"] {
            let output = env.run_sh(&format!("PATH=$PWD $titan {args}")).assert_exit_code(4);
            let (notices, _) = output.stderr.split_once("titan: hosts:").unwrap();
            assert!(notices.contains(&format!("ffmpeg is broken: {reason}")), "{}", output.stderr);
            output
                .assert_stderr_excludes("H.264")
                .assert_stderr_excludes(".webm")
                .assert_stderr_excludes("not installed");
        }
    }
}

#[test]
fn wait_for_ffmpeg_counts_as_encoding() {
    let env = TestEnv::new();
    program::write_executable(&env.path("ffmpeg"), format!("{FAKE_FFMPEG}sleep 2\n").as_bytes());
    let output = env.run_sh(&format!("PATH=$PWD:$PATH $titan {VIDEO_ARGS} --json")).assert_exit_code(0);
    let phases = &output.single_json_object()["phases"];
    assert!(phases["encoding"].as_f64().unwrap() > 0.5, "{phases}");
}

#[test]
fn broadcast_frame_rate_is_exact() {
    let env = TestEnv::new();
    env.run_titan(&format!("{} -o a.y4m", VIDEO_ARGS.replace("--fps 6", "--fps 29.97"))).assert_exit_code(0);
    assert!(env.read("a.y4m").starts_with(b"YUV4MPEG2 W48 H32 F30000:1001 "));
}

#[test]
fn resumed_video_is_identical() {
    let env = TestEnv::new();
    env.run_titan(&format!("{VIDEO_ARGS} -o whole.y4m")).assert_exit_code(0);
    // Tasks 0 to 2 complete, and the injected fault blocks all later ones.
    let mut titan = env.spawn_titan_with_faults("block:3..", &format!("{VIDEO_ARGS} -v -o film.y4m"));
    titan.wait_for_stderr_count(3, ": done in ");
    titan.send_signal(rustix::process::Signal::INT);
    titan.wait().assert_exit_code(130);
    env.run_titan("resume").assert_exit_code(0);
    assert!(env.read("film.y4m") == env.read("whole.y4m"));
    env.wait_for_cleanup();
}

#[test]
fn rejects_invalid_video_options_with_hint() {
    let env = TestEnv::new();
    for (options, message) in [
        ("--size 31x30", "32x30"),
        ("--to 50", "--from 3 --to 1e-20"),
        ("--from x", "to start with the whole set"),
        ("--seconds 0", "specify the duration in seconds, such as 60"),
        ("--fps 0", "expected a rate from 1 to 240"),
        ("--to 1e-6000", "below the minimum of 1e-5000"),
        ("-o film.avi", ".mp4, .m4v, .mkv, .webm, .mov or .y4m"),
    ] {
        env.run_titan(&format!("run zoom {options}")).assert_exit_code(2).assert_stderr_contains(message);
    }
    // Control case: valid options are accepted.
    assert!(env.run_titan("run zoom --preview --dry-run").assert_exit_code(0).stdout_text().contains("frames 1 to "));
}

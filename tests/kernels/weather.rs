//! Tests of the `weather` kernel, from options to output files, run in memory.
//!
//! Each task simulates one *member* of an ensemble, from a perturbed initial state. The outputs are the mean and the
//! spread (standard deviation) of the members.

use kernels::{CancelFlag, ComputeError, KernelPlan, SinkReport};

use crate::in_memory::{self, OutputFiles};

/// Number of columns and rows in the grid of [`small_plan`].
const GRID_SIZE: (usize, usize) = (40, 24);
/// Size of the header of the kernel's NumPy files, including padding.
const NPY_HEADER_BYTES: usize = 128;

fn create_plan(options: &[(&str, &str)]) -> Box<dyn KernelPlan> {
    in_memory::create_plan("weather", options, &["output"])
}

/// Creates a plan with seven members.
fn small_plan(perturbation: &str) -> Box<dyn KernelPlan> {
    create_plan(&[("members", "7"), ("grid", "40x24"), ("steps", "30"), ("perturb", perturbation)])
}

fn run_plan(
    plan: &dyn KernelPlan,
    task_at_position: impl Fn(u32) -> u32,
    is_missing: impl Fn(u32) -> bool,
) -> (OutputFiles, SinkReport) {
    in_memory::run_plan("weather", plan, task_at_position, is_missing)
}

fn run_in_order(plan: &dyn KernelPlan) -> OutputFiles {
    run_plan(plan, |task| task, |_| false).0
}

fn output_file<'a>(files: &'a OutputFiles, name: &str) -> &'a [u8] {
    &files[&("output".to_owned(), Some(name.to_owned()))]
}

fn decode_floats(bytes: &[u8]) -> Vec<f64> {
    bytes.as_chunks().0.iter().map(|bytes| f64::from_le_bytes(*bytes)).collect()
}

/// Checks the header and size of a NumPy output file, and returns one value per grid cell.
fn parse_npy(files: &OutputFiles, name: &str) -> Vec<f64> {
    let npy = output_file(files, name);
    let header = "{'descr': '<f8', 'fortran_order': False, 'shape': (24, 40), }";
    // Ten bytes of magic number, version and length (0x76, or 118) precede the padded text.
    let padded_header = format!("{header:<117}\n");
    assert_eq!(npy[..10], *b"\x93NUMPY\x01\x00\x76\x00");
    assert_eq!(std::str::from_utf8(&npy[10..NPY_HEADER_BYTES]).unwrap(), padded_header);
    assert_eq!(npy.len(), NPY_HEADER_BYTES + GRID_SIZE.0 * GRID_SIZE.1 * 8);
    decode_floats(&npy[NPY_HEADER_BYTES..])
}

#[test]
fn writes_four_files_with_grid_dimensions() {
    let files = run_in_order(small_plan("0.1").as_ref());
    let names: Vec<&str> = files.keys().map(|(_, name)| name.as_deref().unwrap()).collect();
    assert_eq!(names, ["mean.npy", "mean.png", "spread.npy", "spread.png"]);
    for name in ["mean.png", "spread.png"] {
        let image = image::load_from_memory_with_format(output_file(&files, name), image::ImageFormat::Png).unwrap();
        assert_eq!((image.width() as usize, image.height() as usize), GRID_SIZE);
        let rgb = image.into_rgb8();
        assert!(rgb.pixels().any(|pixel| pixel != rgb.get_pixel(0, 0)), "{name} is a single color");
    }
}

#[test]
fn mean_and_spread_match_member_statistics() {
    let plan = small_plan("0.1");
    let compute = in_memory::load_compute("weather", plan.as_ref());
    let members: Vec<Vec<f64>> =
        (0..7).map(|member| decode_floats(&compute.compute(member, &CancelFlag::default()).unwrap())).collect();
    let files = run_in_order(plan.as_ref());
    let mean = parse_npy(&files, "mean.npy");
    let spread = parse_npy(&files, "spread.npy");
    for cell in 0..GRID_SIZE.0 * GRID_SIZE.1 {
        let values: Vec<f64> = members.iter().map(|member| member[cell]).collect();
        let expected_mean = values.iter().sum::<f64>() / 7.0;
        let variance = values.iter().map(|value| (value - expected_mean).powi(2)).sum::<f64>() / 7.0;
        assert!((mean[cell] - expected_mean).abs() < 1e-13, "{} is not {expected_mean}", mean[cell]);
        assert!((spread[cell] - variance.sqrt()).abs() < 1e-13, "{} is not {}", spread[cell], variance.sqrt());
        assert!(spread[cell] > 0.0);
    }
}

#[test]
fn output_is_independent_of_member_order() {
    let plan = small_plan("0.1");
    let expected = run_in_order(plan.as_ref());
    assert!(run_plan(plan.as_ref(), |task| 6 - task, |_| false).0 == expected, "backwards");
    assert!(run_plan(plan.as_ref(), |task| task * 3 % 7, |_| false).0 == expected, "scattered");
}

#[test]
fn spread_is_zero_without_perturbation() {
    let files = run_in_order(small_plan("0").as_ref());
    assert!(parse_npy(&files, "spread.npy").iter().all(|&spread| spread.to_bits() == 0));
    // All members are identical, so the mean equals any one of them.
    let compute = in_memory::load_compute("weather", small_plan("0").as_ref());
    assert_eq!(parse_npy(&files, "mean.npy"), decode_floats(&compute.compute(4, &CancelFlag::default()).unwrap()));
}

#[test]
fn missing_member_is_excluded() {
    let plan = small_plan("0.1");
    // Members arrive in reverse order. Member 6, the last of the seven, is missing.
    let (files, report) = run_plan(plan.as_ref(), |task| 6 - task, |task| task == 6);
    let six_member_plan = in_memory::create_plan(
        "weather",
        &[("members", "6"), ("grid", "40x24"), ("steps", "30"), ("perturb", "0.1")],
        &["output"],
    );
    assert!(files == run_in_order(six_member_plan.as_ref()));
    assert_eq!(report.totals, [("members", 6), ("updates", 6 * 30 * 40 * 24)]);
}

#[test]
fn output_is_nan_when_all_members_are_missing() {
    let (files, report) = run_plan(small_plan("0.1").as_ref(), |task| task, |_| true);
    assert!(parse_npy(&files, "mean.npy").iter().chain(&parse_npy(&files, "spread.npy")).all(|value| value.is_nan()));
    assert_eq!(report.totals, [("members", 0), ("updates", 0)]);
}

#[test]
fn output_larger_than_read_buffer_is_complete() {
    let plan = create_plan(&[("members", "1"), ("grid", "500x300"), ("steps", "1")]);
    let files = run_in_order(plan.as_ref());
    let result = in_memory::load_compute("weather", plan.as_ref()).compute(0, &CancelFlag::default()).unwrap();
    // The mean of a single member is that member's result.
    assert!(output_file(&files, "mean.npy")[NPY_HEADER_BYTES..] == result);
    for (output, estimated_bytes) in plan.output_bytes() {
        let actual_bytes: usize =
            files.iter().filter(|(key, _)| key.0 == output).map(|(_, contents)| contents.len()).sum();
        assert!(actual_bytes as u64 <= estimated_bytes, "{output}: {actual_bytes} bytes, {estimated_bytes} estimated");
    }
}

#[test]
fn long_running_member_can_be_cancelled() {
    let plan = create_plan(&[("members", "1"), ("grid", "4096x4096"), ("steps", "1000000")]);
    in_memory::assert_can_be_cancelled(&*in_memory::load_compute("weather", plan.as_ref()));
}

#[test]
fn rejects_malformed_params() {
    let result = kernels::find("weather").unwrap().load(b"something else");
    assert!(matches!(result.err(), Some(ComputeError::BadParams { .. })));
}

//! Command-line options of the weather kernel.

use super::params::WeatherParams;
use crate::option_parser::{parse_dimensions, parse_number, parse_option};
use crate::raster::Size;
use crate::{OptionError, OptionSpec, OutputKind, OutputSpec, PlanRequest};

pub(super) const OUTPUT_DIR_OPTION: &str = "output";

/// The options that set parameters.
pub(super) static OPTIONS: &[OptionSpec] = &[
    OptionSpec {
        name: "members",
        value_name: "N",
        default: Some("20"),
        help: "Number of ensemble members, from 1 to 10000. Each member runs as one task",
        choices: &[],
    },
    OptionSpec {
        name: "grid",
        value_name: "WxH",
        default: Some("256x256"),
        help: "Grid size in cells, from 8 to 4096 per side. Cells are square, so the grid sets the domain's shape",
        choices: &[],
    },
    OptionSpec {
        name: "steps",
        value_name: "N",
        default: Some("1000"),
        help: "Number of time steps, at most 1000000. A finer grid uses shorter time steps",
        choices: &[],
    },
    OptionSpec {
        name: "seed",
        value_name: "N",
        default: Some("1"),
        help: "Random seed for the initial state and its perturbations",
        choices: &[],
    },
    OptionSpec {
        name: "perturb",
        value_name: "P",
        default: Some("0.01"),
        help: "Maximum perturbation of each member's initial state, as a fraction (0 to 1) of the mean water depth",
        choices: &[],
    },
];

/// The options that set the paths of outputs.
pub(super) static OUTPUTS: &[OutputSpec] = &[OutputSpec {
    name: OUTPUT_DIR_OPTION,
    short: Some('o'),
    value_name: "DIR",
    default: Some("weather"),
    kind: OutputKind::Directory,
    help: "Output directory for mean.png, spread.png, mean.npy and spread.npy. These files contain the mean and \
        standard deviation of the surface height across all completed members. The .npy files are float64 NumPy arrays \
        of shape (H, W)",
}];

/// Parses and validates the options in `request`.
pub(super) fn parse_params(request: &PlanRequest) -> Result<WeatherParams, OptionError> {
    let integer_hint = "expected an integer";
    let params = WeatherParams {
        member_count: parse_option(request, "members", parse_number, &format!("{integer_hint}, such as 20"))?
            .unwrap_or(20),
        grid: parse_option(request, "grid", parse_dimensions, "expected WIDTHxHEIGHT, such as 256x256")?
            .unwrap_or(Size::new(256, 256)),
        step_count: parse_option(request, "steps", parse_number, &format!("{integer_hint}, such as 1000"))?
            .unwrap_or(1000),
        seed: parse_option(request, "seed", parse_number, &format!("{integer_hint} from 0 to {}", u64::MAX))?
            .unwrap_or(1),
        max_perturbation: parse_option(
            request,
            "perturb",
            parse_number,
            "expected a number from 0 to 1, such as 0.01",
        )?
        .unwrap_or(0.01),
    };
    params.check_ranges()?;
    Ok(params)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::option_parser::test_request;

    fn parse(options: &[(&str, &str)]) -> WeatherParams {
        parse_params(&test_request(options, &[OUTPUT_DIR_OPTION])).unwrap()
    }

    fn error_and_hint(option: &str, value: &str) -> (String, String) {
        let error = parse_params(&test_request(&[(option, value)], &[OUTPUT_DIR_OPTION])).unwrap_err();
        (error.to_string(), error.hint.unwrap())
    }

    #[test]
    fn uses_defaults_without_options() {
        assert_eq!(
            parse(&[]),
            WeatherParams {
                member_count: 20,
                grid: Size::new(256, 256),
                step_count: 1000,
                seed: 1,
                max_perturbation: 0.01
            }
        );
    }

    #[test]
    fn parses_every_option() {
        let seed = u64::MAX.to_string();
        let options = [("members", "3"), ("grid", " 64X32 "), ("steps", "0"), ("seed", &seed), ("perturb", "1e-3")];
        let expected = WeatherParams {
            member_count: 3,
            grid: Size::new(64, 32),
            step_count: 0,
            seed: u64::MAX,
            max_perturbation: 1e-3,
        };
        assert_eq!(parse(&options), expected);
    }

    #[test]
    fn parse_errors_include_hint() {
        let (error, hint) = error_and_hint("grid", "64");
        assert_eq!(error, "--grid: invalid value '64'");
        assert_eq!(hint, "expected WIDTHxHEIGHT, such as 256x256");
        assert_eq!(error_and_hint("seed", "-1").1, "expected an integer from 0 to 18446744073709551615");
        assert_eq!(error_and_hint("members", "1.5").0, "--members: invalid value '1.5'");
        assert_eq!(error_and_hint("perturb", "much").0, "--perturb: invalid value 'much'");
    }

    #[test]
    fn rejects_out_of_range_values() {
        assert!(error_and_hint("members", "0").0.starts_with("--members: 0"));
        assert!(error_and_hint("grid", "8x4").0.starts_with("--grid: width and height"));
        assert!(error_and_hint("steps", "1000001").0.starts_with("--steps"));
        assert!(error_and_hint("perturb", "nan").0.starts_with("--perturb: NaN"));
    }

    #[test]
    fn documented_defaults_match_actual_defaults() {
        for option in OPTIONS {
            let default = option.default.unwrap();
            assert_eq!(parse(&[(option.name, default)]), parse(&[]));
        }
    }
}

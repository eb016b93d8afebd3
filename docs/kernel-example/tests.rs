//! Tests `primes`.

use kernels::{CancelFlag, ComputeError};

use crate::in_memory;

#[test]
fn table_is_independent_of_result_order() {
    let plan = in_memory::create_plan("primes", &[("ranges", "3")], &["output"]);
    let (files, report) = in_memory::run_plan("primes", plan.as_ref(), |task| task, |_| false);
    assert_eq!(files[&("output".to_owned(), None)], b"first,primes\n0,9592\n100000,8392\n200000,8013\n");
    assert_eq!(report.totals, [("primes", 25_997)]);
    assert_eq!(in_memory::run_plan("primes", plan.as_ref(), |task| 2 - task, |_| false), (files, report));
}

#[test]
fn cancelled_task_stops() {
    let plan = in_memory::create_plan("primes", &[], &["output"]);
    let cancel = CancelFlag::default();
    cancel.set();
    assert_eq!(in_memory::load_compute("primes", plan.as_ref()).compute(0, &cancel), Err(ComputeError::Cancelled));
}

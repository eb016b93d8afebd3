//! Measures the memory of a set of processes, using `/proc`.
//!
//! The resident set size (RSS) of a process includes all pages that it shares. Its proportional set size (PSS) divides
//! each page among the processes that map it, but the kernel has to walk the page tables to compute it.

use std::fs;

use rustix::process::Pid;

use super::machine::parse_kib_field;

/// Returns the RSS of a process, or 0 if it has exited.
pub(super) fn resident_bytes(pid: Pid) -> u64 {
    let statm = fs::read_to_string(format!("/proc/{pid}/statm")).unwrap_or_default();
    let page_count: u64 = statm.split_ascii_whitespace().nth(1).and_then(|field| field.parse().ok()).unwrap_or(0);
    page_count * rustix::param::page_size() as u64
}

/// Returns the total PSS of the processes. One that hides its PSS, as a setuid program does, counts with its RSS.
pub(super) fn total_proportional_bytes(pids: impl Iterator<Item = Pid>) -> u64 {
    let shares: Vec<_> = pids.map(|pid| (pid, proportional_bytes(pid))).collect();
    // If a process exits or calls `exec` during the scan, its share passes to those that are read later. Limiting each
    // share to what is still resident afterwards keeps it from counting twice.
    shares.into_iter().map(|(pid, share_bytes)| share_bytes.unwrap_or(u64::MAX).min(resident_bytes(pid))).sum()
}

fn proportional_bytes(pid: Pid) -> Option<u64> {
    let read = |file: &str| fs::read(format!("/proc/{pid}/{file}")).ok();
    // Before Linux 4.14, there is only the list of all mappings.
    let mappings = read("smaps_rollup").or_else(|| read("smaps"))?;
    String::from_utf8_lossy(&mappings)
        .lines()
        .filter_map(|line| parse_kib_field(line, "Pss:"))
        .reduce(u64::saturating_add)
}

/// Returns true if two processes are known to use one address space, as they do between `vfork` and `exec`. Both then
/// report its entire PSS.
pub(super) fn share_address_space(first: Pid, second: Pid) -> bool {
    const KCMP_VM: libc::c_long = 1;
    const UNUSED: libc::c_long = 0;
    let [first, second] = [first, second].map(|pid| libc::c_long::from(pid.as_raw_pid()));
    #[expect(unsafe_code, reason = "neither std nor rustix wraps kcmp")]
    // SAFETY: with `KCMP_VM`, the call takes only integers and changes nothing.
    let ordering = unsafe { libc::syscall(libc::SYS_kcmp, first, second, KCMP_VM, UNUSED, UNUSED) };
    ordering == 0
}

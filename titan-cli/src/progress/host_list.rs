//! Shortens the long host lists of the summary and of `titan status`.

/// Maximum number of lines in a list, including the line for the folded hosts.
const MAX_LINES: usize = 20;

/// A list of hosts, divided into those that get a line of their own and those that share the last line.
pub(crate) struct FoldedHosts<H> {
    pub(crate) listed: Vec<H>,
    pub(crate) folded: Vec<H>,
    folded_problem_count: usize,
}

impl<H> FoldedHosts<H> {
    /// Keeps the order of `hosts`, but folds a host with a problem only if there are too many of them.
    pub(crate) fn new(hosts: Vec<H>, has_problem: impl Fn(&H) -> bool) -> Self {
        let listed_count = if hosts.len() > MAX_LINES { MAX_LINES - 1 } else { hosts.len() };
        let problem_count = hosts.iter().filter(|host| has_problem(host)).count();
        let mut problem_lines = problem_count.min(listed_count);
        let mut other_lines = listed_count - problem_lines;
        let folded_problem_count = problem_count - problem_lines;
        let (mut listed, mut folded) = (Vec::new(), Vec::new());
        for host in hosts {
            let free_lines = if has_problem(&host) { &mut problem_lines } else { &mut other_lines };
            if *free_lines > 0 {
                *free_lines -= 1;
                listed.push(host);
            } else {
                folded.push(host);
            }
        }
        Self { listed, folded, folded_problem_count }
    }

    /// Returns the line for the folded hosts, if there are any. `totals` describes their tasks.
    pub(crate) fn overflow_line(&self, totals: &str) -> Option<String> {
        let problems = match self.folded_problem_count {
            0 => String::new(),
            count => format!(" ({count} with problems)"),
        };
        (!self.folded.is_empty()).then(|| format!("  and {} more hosts{problems}  {totals}", self.folded.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fold(host_count: usize, first_problem: usize) -> (Vec<usize>, Option<String>) {
        let hosts = FoldedHosts::new((0..host_count).collect(), |host| *host >= first_problem);
        let line = hosts.overflow_line("5 done");
        (hosts.listed, line)
    }

    #[test]
    fn long_list_is_folded_and_keeps_hosts_with_problems() {
        assert_eq!(fold(20, 19), ((0..20).collect(), None));
        assert_eq!(fold(150, 148), ((0..17).chain(148..150).collect(), Some("  and 131 more hosts  5 done".into())));
        assert_eq!(fold(150, 100).1.unwrap(), "  and 131 more hosts (31 with problems)  5 done");
    }
}

//! Arranges a directed acyclic graph in columns, so that every edge points to the right.
//!
//! An edge that skips columns passes through a *waypoint* in each, which keeps it clear of the nodes. All edges that
//! leave a node share their waypoints.

/// The vertical space of a node and of a waypoint, including the gaps around them.
const NODE_SPACE: f64 = 68.0;
const WAYPOINT_SPACE: f64 = 14.0;
/// Number of passes from right to left and back that move each point toward its neighbors.
const PASS_COUNT: usize = 4;

/// A node or a waypoint.
#[derive(Debug, Clone, Default)]
pub(super) struct Point {
    pub(super) column: usize,
    /// The position of the point's center.
    pub(super) y: f64,
    /// The points in the previous column from which an edge leads here.
    pub(super) predecessors: Vec<usize>,
    successors: Vec<usize>,
    space: f64,
}

#[derive(Debug)]
pub(super) struct Layout {
    /// The nodes in their given order, followed by the waypoints.
    pub(super) points: Vec<Point>,
    pub(super) column_count: usize,
    pub(super) height: f64,
}

impl Layout {
    /// `dependencies` lists for each node the earlier nodes from which an edge leads to it, each at most once.
    pub(super) fn new(dependencies: &[Vec<usize>]) -> Self {
        let columns = assign_columns(dependencies);
        let points = columns.iter().map(|&column| Point { column, space: NODE_SPACE, ..Point::default() });
        let column_count = columns.iter().max().map_or(0, |last| last + 1);
        let mut layout = Self { points: points.collect(), column_count, height: 0.0 };
        layout.add_edges(dependencies);
        for _ in 0..PASS_COUNT {
            for column in (0..column_count).rev() {
                layout.arrange(column, |point| &point.successors);
            }
            for column in 0..column_count {
                layout.arrange(column, |point| &point.predecessors);
            }
        }
        let top = layout.points.iter().map(|point| point.y - point.space / 2.0).fold(f64::INFINITY, f64::min);
        for point in &mut layout.points {
            point.y = (point.y - top).round();
            layout.height = layout.height.max(point.y + point.space / 2.0);
        }
        layout
    }

    fn add_edges(&mut self, dependencies: &[Vec<usize>]) {
        // For each node: itself, and then its waypoints in the following columns.
        let mut paths: Vec<Vec<usize>> = (0..dependencies.len()).map(|node| vec![node]).collect();
        for (node, sources) in dependencies.iter().enumerate() {
            for &source in sources {
                let (path, first_column) = (&mut paths[source], self.points[source].column);
                let distance = self.points[node].column - first_column;
                while path.len() < distance {
                    let waypoint = self.points.len();
                    self.points.push(Point {
                        column: first_column + path.len(),
                        space: WAYPOINT_SPACE,
                        ..Point::default()
                    });
                    self.connect(path[path.len() - 1], waypoint);
                    path.push(waypoint);
                }
                self.connect(path[distance - 1], node);
            }
        }
    }

    fn connect(&mut self, from: usize, to: usize) {
        self.points[from].successors.push(to);
        self.points[to].predecessors.push(from);
    }

    /// Moves the points of a column toward the mean position of their neighbors, without letting them overlap.
    fn arrange(&mut self, column: usize, neighbors: fn(&Point) -> &Vec<usize>) {
        let target = |point: &Point| match neighbors(point).as_slice() {
            [] => point.y,
            others => others.iter().map(|other| self.points[*other].y).sum::<f64>() / others.len() as f64,
        };
        let points = self.points.iter().enumerate().filter(|(_, point)| point.column == column);
        let mut targets: Vec<(usize, f64)> = points.map(|(index, point)| (index, target(point))).collect();
        targets.sort_by(|(_, a), (_, b)| a.total_cmp(b));
        // Push each point down as far as necessary, and then move the column back up by the mean displacement.
        let (mut bottom, mut displacement) = (f64::NEG_INFINITY, 0.0);
        for &(index, target) in &targets {
            let point = &mut self.points[index];
            point.y = target.max(bottom + point.space / 2.0);
            bottom = point.y + point.space / 2.0;
            displacement += point.y - target;
        }
        for (index, _) in &targets {
            self.points[*index].y -= displacement / targets.len() as f64;
        }
    }
}

/// Puts each node after its last dependency. A node without dependencies stands just before the first that needs it.
fn assign_columns(dependencies: &[Vec<usize>]) -> Vec<usize> {
    let mut columns: Vec<usize> = Vec::new();
    for sources in dependencies {
        columns.push(sources.iter().map(|source| columns[*source] + 1).max().unwrap_or(0));
    }
    for root in (0..dependencies.len()).filter(|node| dependencies[*node].is_empty()) {
        let dependents = (root..dependencies.len()).filter(|node| dependencies[*node].contains(&root));
        columns[root] = dependents.map(|node| columns[node] - 1).min().unwrap_or(0);
    }
    columns
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the node from which the edge through a point comes.
    fn source(layout: &Layout, node_count: usize, mut point: usize) -> usize {
        while point >= node_count {
            point = layout.points[point].predecessors[0];
        }
        point
    }

    #[test]
    fn every_graph_of_five_nodes_keeps_its_edges_and_has_no_overlaps() {
        const NODE_COUNT: usize = 5;
        for edge_bits in 0..1_u32 << (NODE_COUNT * (NODE_COUNT - 1) / 2) {
            let has_edge = |from: usize, to: usize| edge_bits >> (to * (to - 1) / 2 + from) & 1 == 1;
            let dependencies: Vec<Vec<usize>> =
                (0..NODE_COUNT).map(|to| (0..to).filter(|from| has_edge(*from, to)).collect()).collect();
            let layout = Layout::new(&dependencies);
            for (point, expected) in layout.points.iter().zip(&dependencies) {
                let sources: Vec<usize> =
                    point.predecessors.iter().map(|from| source(&layout, NODE_COUNT, *from)).collect();
                assert_eq!(sources, *expected, "{dependencies:?}");
            }
            for (index, point) in layout.points.iter().enumerate() {
                assert!(point.predecessors.iter().all(|from| layout.points[*from].column + 1 == point.column));
                assert!(point.y >= point.space / 2.0 && point.y + point.space / 2.0 <= layout.height);
                for other in layout.points[..index].iter().filter(|other| other.column == point.column) {
                    let gap = (point.y - other.y).abs() - (point.space + other.space) / 2.0;
                    assert!(gap >= -1.0, "only rounding may reduce the gap: {dependencies:?}");
                }
            }
        }
    }

    #[test]
    fn parallel_chains_are_straight_and_do_not_cross() {
        let layout = Layout::new(&[vec![], vec![], vec![1], vec![0]]);
        let y = |node: usize| layout.points[node].y;
        assert_eq!((y(0), y(1), layout.height), (y(3), y(2), 2.0 * NODE_SPACE));
    }
}

//! *Periodicity checking* compares each lane's z with an earlier value, its *checkpoint*. If they are equal, the orbit
//! is in a cycle and the pixel never escapes.

/// Minimum iteration limit for periodicity checking. With a lower limit, an orbit reaches the limit before its cycle is
/// detected.
pub(super) const MIN_LIMIT_FOR_PERIODICITY_CHECK: u32 = 4096;

/// Number of iterations that a pixel runs before its first periodicity checkpoint.
pub(super) const MIN_CHECKPOINT_AGE: f64 = 512.0;

macro_rules! define_periodicity_check {
    ($(#[$features:meta])*) => {
        use super::periodicity::MIN_CHECKPOINT_AGE;

        /// Retires the lanes whose orbit has returned to its checkpoint and therefore never escapes.
        ///
        /// Numeric equality is enough, although it treats 0.0 and -0.0 as equal: the sign of a zero never affects |z|².
        #[inline(never)]
        $(#[$features])*
        fn check_periodicity<P: Painter>(state: &mut LoopState<'_, '_, P>) -> Result<(), Cancelled> {
            for group_index in 0..2 {
                let periodic_lanes = find_periodic_lanes(&state.groups[group_index]);
                retire_interior_lanes(state, group_index, periodic_lanes, state.now)?;
                update_checkpoints(&mut state.groups[group_index], state.now);
            }
            Ok(())
        }

        /// Returns a bitmask of the lanes whose z equals a checkpoint of the same pixel.
        #[inline]
        $(#[$features])*
        fn find_periodic_lanes(group: &LaneGroup) -> u64 {
            let mut periodic_lanes = 0;
            for i in 0..GROUP_VECTORS {
                let offset = i * LANES;
                let [x, y] = &group.z[group.current_buffer];
                let x_matches = cmp_eq(load(&x.0, offset), load(&group.checkpoint_z[0].0, offset));
                let y_matches = cmp_eq(load(&y.0, offset), load(&group.checkpoint_z[1].0, offset));
                let is_stale = cmp_le(load(&group.checkpoint_time.0, offset), load(&group.start_time.0, offset));
                periodic_lanes |= (to_bitmask(mask_and(x_matches, y_matches)) & !to_bitmask(is_stale)) << offset;
            }
            periodic_lanes
        }

        /// Saves a new checkpoint for each lane whose age has doubled since its last checkpoint, as in Brent's
        /// algorithm. Skips lanes that are younger than `MIN_CHECKPOINT_AGE`.
        #[inline]
        $(#[$features])*
        fn update_checkpoints(group: &mut LaneGroup, now: f64) {
            let LaneGroup { z, current_buffer, start_time, checkpoint_z, checkpoint_time, .. } = group;
            for offset in (0..GROUP_LANES).step_by(LANES) {
                let start_time = load(&start_time.0, offset);
                let last_checkpoint_time = load(&checkpoint_time.0, offset);
                let age = subtract(splat(now), start_time);
                let age_at_checkpoint = subtract(last_checkpoint_time, start_time);
                let is_old_enough = cmp_le(splat(MIN_CHECKPOINT_AGE), age);
                let is_due = mask_and(is_old_enough, cmp_le(add(age_at_checkpoint, age_at_checkpoint), age));
                for (z, checkpoint) in z[*current_buffer].iter().zip(&mut *checkpoint_z) {
                    let new_checkpoint = bitwise_select(is_due, load(&z.0, offset), load(&checkpoint.0, offset));
                    store(new_checkpoint, &mut checkpoint.0, offset);
                }
                store(bitwise_select(is_due, splat(now), last_checkpoint_time), &mut checkpoint_time.0, offset);
            }
        }
    };
}

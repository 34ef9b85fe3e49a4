//! Measures how soon transfers are at full speed after the route of their client has become longer.

use super::rows::{Bench, VOLUME, part_of, sample_during, timed};
use super::{Figure, figure};
use crate::lab::LabHost::C1;
use crate::lab::{LabHost, LabMount};
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

/// The round trips before the move: those of a local network and of a city.
const NEAR_ROUND_TRIPS: [Duration; 2] = [Duration::from_millis(2), Duration::from_millis(10)];
/// The time for which a transfer runs before the route changes.
const NEAR_TIME: Duration = Duration::from_secs(3);
/// The traffic is counted in steps of this length.
const STEP: Duration = Duration::from_millis(100);
/// A transfer is at full speed from the beginning of the first second in which it gets this part of the bare link.
const FULL_SPEED_PART: f64 = 0.8;
const STEPS_PER_SECOND: usize = 10;

impl Bench<'_> {
    pub(super) fn route_change(&self) -> Vec<Figure> {
        let read_bytes = self.file_bytes(self.bare.down);
        let stored = self.fill(read_bytes);
        let mount = self.cluster.mount(C1, VOLUME, "--tail-rate off");
        let read = || {
            mount.evict();
            mount.compare(&stored);
        };
        let push_bytes = self.file_bytes(self.bare.push_limit());
        let source = self.cluster.noise("pushed", push_bytes);
        let mut figures = Vec::new();
        for near in NEAR_ROUND_TRIPS {
            let from = format!("after a move from {} ms", near.as_millis());
            figures.push(figure(
                &format!("read {from}: s until full speed, part of the link afterwards"),
                self.move_during(near, read_bytes, self.bare.down, &read),
            ));
            figures.push(figure(
                &format!("push {from}: s until full speed, part of the link afterwards"),
                self.move_during(near, push_bytes, self.bare.push_limit(), &|| {
                    push(&mount, &source);
                }),
            ));
            self.cluster.network.with_round_trip(near, read);
            figures.push(figure(
                &format!("cold read that begins {from}, part of what the link allows"),
                part_of(self.bare.down, read_bytes, timed(read)),
            ));
        }
        figures
    }

    /// Starts a transfer of a file of this size on the short route, and then returns to the route of the profile.
    fn move_during(
        &self,
        near: Duration,
        file_bytes: u64,
        limit_bytes_per_s: f64,
        transfer: &(dyn Fn() + Sync),
    ) -> String {
        let network = &self.cluster.network;
        let traffic = |work: &mut dyn FnMut()| {
            let sent = network.count_bytes(work);
            sent.between(&[C1], &LabHost::ALL).max(sent.sent_to(C1))
        };
        let mut steps = Vec::new();
        let total_bytes = traffic(&mut || {
            let mut has_moved = false;
            sample_during(transfer, || {
                if !std::mem::replace(&mut has_moved, true) {
                    network.with_round_trip(near, || sleep(NEAR_TIME));
                }
                let mut time = Duration::ZERO;
                let bytes = traffic(&mut || time = timed(|| sleep(STEP)));
                steps.push((time, bytes));
                time
            });
        });
        // The links count all bytes, but the limit is in bytes of the file.
        let limit = limit_bytes_per_s * total_bytes as f64 / file_bytes as f64;
        let part = |steps: &[(Duration, u64)]| {
            let time: Duration = steps.iter().map(|(time, _)| *time).sum();
            let bytes: u64 = steps.iter().map(|(_, bytes)| bytes).sum();
            bytes as f64 / time.as_secs_f64() / limit
        };
        let mut seconds = steps.windows(STEPS_PER_SECOND);
        let Some(first) = seconds.position(|second| part(second) >= FULL_SPEED_PART) else {
            return format!("never, {:.2}", part(&steps));
        };
        let (slow, fast) = steps.split_at(first);
        let time: Duration = slow.iter().map(|(time, _)| *time).sum();
        format!("{:.1}, {:.2}", time.as_secs_f64(), part(fast))
    }
}

fn push(mount: &LabMount, source: &Path) {
    mount.copy(source);
    mount.sync();
}

//! Measures how QSFS uses a link, beside what the bare link carries in the same run.
//!
//! Each [`BenchRow`] gets a new cluster, so that rows can be chosen freely and a failure costs one row only.

mod homes;
mod large_write;
mod read_ahead;
mod rereads;
mod route_change;
mod rows;
mod shared;
mod table;
mod write_behind;

pub use table::markdown;

use super::bare::{ping_during, tcp_rate};
use super::overlay::OverlayKind;
use super::{AddressPlan, LabCluster, LabHost, LabNetwork, LinkProfile};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::time::Duration;

/// Time for which an idle link is pinged.
const PING_TIME: Duration = Duration::from_secs(2);
/// Largest file that is chosen by time. All disks of the lab are in memory.
const FILE_BYTES_MAX: u64 = 400_000_000;
/// Bytes on the backends per byte of a file, at 4+2. Each of the three sites holds a third.
const STORED_PER_BYTE: f64 = 1.5;

/// A measurement, which gives one or more lines of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum BenchRow {
    /// Only the bare link, which is always measured
    Bare,
    /// Rate and bytes of a push, and the ping of other traffic meanwhile
    Push,
    /// Rate and bytes of a cold sequential read
    Read,
    /// Time and bytes of cold reads of 4 KiB
    Small,
    /// Rate of a cold `tar` of a tree of small files
    Tar,
    /// Bytes of cold reads of files that were written out of order
    Scattered,
    /// First and second read of a large file
    File,
    /// First and second read of a tree of small files
    Tree,
    /// First and second run of queries on a sqlite database
    Sqlite,
    /// Bytes of a rebuild, and cold reads meanwhile
    Rebuild,
    /// Bytes of `fsck --read-data`
    Fsck,
    /// Traffic of the leader's site at rest
    Idle,
    /// Remote fsync, at rest and during pushes
    Fsync,
    /// Round trips of calls on a shared mount that does not lead, a large write, and the loss of the leader
    Shared,
    /// Time until the only writing shared mount leads, and its speed beside that of an unshared mount
    Leading,
    /// Copy 300 MB, lose the client and a site, and read everything on the second client
    Disaster,
    /// Re-encode, store a backup, replace a metadata node, and recover from the backends
    Admin,
    /// Time until reads and pushes are at full speed after the client has moved to the profile from a shorter route
    Move,
    /// Speed of --write-behind beside an unshared mount and the MooseFS in QSFS_MOOSEFS, and the choice of the leader
    Behind,
    /// Time of a large write on a shared mount that does not lead, beside that on an unshared mount
    Large,
    /// Bytes on the link of two homes, and the speed of large copies beside one home and a plain disk
    #[doc(hidden)]
    Homes,
    /// Time of `ls -l` in a tree that another machine has just filled with --write-behind
    #[doc(hidden)]
    Listing,
}

/// What to measure with.
#[derive(Debug, Clone)]
pub struct BenchOptions {
    /// The `qsfs` to measure.
    pub program: PathBuf,
    /// IPv4 or IPv6.
    pub plan: AddressPlan,
    /// Files are as large as the bare link carries in this time.
    pub transfer_time: Duration,
    /// Size of the files, if it is not chosen by time.
    pub file_bytes: Option<u64>,
    /// A command that takes longer fails its row.
    pub patience: Duration,
    /// The rows of shared mounts are measured with each of these numbers of mounts.
    pub mounts: Vec<u8>,
    /// With an overlay, the hosts are behind NAT, and the bare link is what TCP carries through the overlay.
    pub overlay: Option<OverlayKind>,
}

impl BenchOptions {
    fn network(&self, profile: &LinkProfile, clients: u8) -> LabNetwork {
        let network = LabNetwork::with_clients(profile, self.plan, clients);
        match self.overlay {
            Some(overlay) => network.behind_nat(overlay),
            None => network,
        }
    }
}

/// One cell of the table.
#[derive(Debug, Clone)]
pub struct Figure {
    /// What was measured.
    pub label: String,
    /// The result.
    pub value: String,
}

fn figure(label: &str, value: String) -> Figure {
    Figure {
        label: label.to_owned(),
        value,
    }
}

/// What the links carry without QSFS. Rates are bytes of TCP payload per second.
struct BareLink {
    /// From the client to all sites at once.
    up: f64,
    /// From all sites at once to the client.
    down: f64,
    /// From the client to the last site alone.
    to_last_site: f64,
    /// From the last site to another site.
    from_last_site: f64,
    /// The shortest one between the client and the first site.
    round_trip: Duration,
}

impl BareLink {
    fn measure(network: &LabNetwork) -> Self {
        use LabHost::{Ams, C1, Par, Syd};
        let pings = ping_during(network, C1, Ams, || std::thread::sleep(PING_TIME));
        Self {
            up: tcp_rate(network, &[C1], &LabHost::SITES),
            down: tcp_rate(network, &LabHost::SITES, &[C1]),
            to_last_site: tcp_rate(network, &[C1], &[Syd]),
            from_last_site: tcp_rate(network, &[Syd], &[Par]),
            round_trip: percentile(&pings, 0),
        }
    }

    /// Bytes of a file per second that a push can reach.
    fn push_limit(&self) -> f64 {
        self.up.min(3.0 * self.to_last_site) / STORED_PER_BYTE
    }

    fn figures(&self) -> Vec<Figure> {
        let both = |up, down| format!("{:.1} / {:.1}", mbit(up), mbit(down));
        vec![
            figure(
                "bare link: round trip to the first site, ms",
                format!("{:.0}", ms(self.round_trip)),
            ),
            figure(
                "bare link: client up / down, Mbit/s",
                both(self.up, self.down),
            ),
            figure(
                "bare link: to / from the last site, Mbit/s",
                both(self.to_last_site, self.from_last_site),
            ),
        ]
    }
}

fn mbit(bytes_per_s: f64) -> f64 {
    bytes_per_s * 8.0 / 1e6
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// The time that so many percent of the times do not exceed; zero if there are none.
fn percentile(times: &[Duration], percent: usize) -> Duration {
    let mut sorted = times.to_vec();
    sorted.sort();
    let index = (sorted.len() * percent).div_ceil(100).saturating_sub(1);
    sorted.get(index).copied().unwrap_or_default()
}

/// Measures these rows over the links of a profile, and reports each figure on standard error when it is known.
/// Returns the figures, and whether every row has ended. A row that fails gives the figure `failed`.
pub fn run(
    profile: &LinkProfile,
    wanted: &[BenchRow],
    options: &BenchOptions,
) -> (Vec<Figure>, bool) {
    let mut figures = Vec::new();
    let mut report = |new: Vec<Figure>| {
        for Figure { label, value } in &new {
            eprintln!("  {label}: {value}");
        }
        figures.extend(new);
    };
    let bare = BareLink::measure(&options.network(profile, 2));
    report(bare.figures());
    let mut has_all = true;
    for row in wanted.iter().filter(|row| **row != BenchRow::Bare) {
        let is_shared = [BenchRow::Shared, BenchRow::Leading].contains(row);
        let counts = match row {
            _ if is_shared => &options.mounts[..],
            BenchRow::Behind => &[4],
            BenchRow::Listing => &[3],
            _ => &[2],
        };
        for &clients in counts {
            let measured = catch_unwind(AssertUnwindSafe(|| {
                if *row == BenchRow::Homes {
                    return homes::measure(profile, options);
                }
                let network = options.network(profile, clients);
                let mut cluster = LabCluster::start(&options.program, network);
                cluster.patience = options.patience;
                rows::measure(*row, &cluster, &bare, options)
            }));
            has_all &= measured.is_ok();
            let name = format!("{row:?}").to_lowercase();
            let mut new = measured.unwrap_or_else(|_| vec![figure(&name, "failed".to_owned())]);
            if is_shared {
                for figure in &mut new {
                    figure.label = format!("{clients} mounts: {}", figure.label);
                }
            }
            report(new);
        }
    }
    (figures, has_all)
}

//! What the other crates of QSFS need from this one. It is not offered to other programs, and may change at any time.

pub use crate::lab::nat::{NAT_ENTRY_LIFE_S, NatKind};
pub use crate::lab::overlay::OverlayKind;
pub use crate::shared::programs::run_programs;
pub use crate::sim::homes::{HomesBug, HomesOptions, run_homes};
pub use crate::sim::leases::LEASES;
pub use crate::spinning::bench::{DiskBenchOptions, DiskBenchRow, bench_disks};
pub use crate::spinning::cluster::SpinningCluster;
pub use crate::spinning::disk::SpinningDisk;
pub use crate::spinning::head::{DiskCounts, DiskWork};

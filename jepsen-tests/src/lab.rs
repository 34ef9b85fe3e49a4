//! Three sites and two or more clients behind slow, distant or lossy links, on one machine.
//!
//! ```text
//!   ams, par, syd: a metad and an agent with two disks each ─┐
//!                                                            ├─ emulated links (`qsfs_wan`)
//!   c1, c2, …: clients                                      ─┘
//! ```
//!
//! The lab mounts filesystems and relies on a [sandbox](crate::metad::sandbox) to remove them, whatever happens.
//!
//! - [`LabNetwork`]: the hosts, their links and the bytes between them
//! - `nat`, `overlay`: routers of homes, and the overlay networks that connect homes
//! - [`LabCluster`]: a cluster on these hosts, set up with the commands of the README
//! - [`bare`]: what the links carry without QSFS
//! - [`mod@bench`]: the figures of `just bench-wan`

pub mod bare;
pub mod bench;
mod cluster;
pub(crate) mod nat;
mod network;
pub(crate) mod overlay;

pub use cluster::{LabCluster, LabMount};
pub use network::{LabHost, LabNetwork, SentBytes};
pub use qsfs_wan::{AccessLink, AddressPlan, LinkProfile};

/// For tests that need the lab; see [`is_inside`](crate::metad::sandbox::is_inside). It also checks for the devices.
///
/// # Panics
/// If the test fails in its sandbox, or if `CI` is set on a machine that cannot run it.
pub fn is_inside(test: &str) -> bool {
    crate::dev_cluster::skip_reason().is_none()
        && has_tun_devices()
        && crate::metad::sandbox::is_inside(test)
}

/// Whether this user can create TUN devices. If not, it prints why the test is skipped.
fn has_tun_devices() -> bool {
    let opened = std::fs::File::options().write(true).open("/dev/net/tun");
    let Err(error) = opened else {
        return true;
    };
    crate::requirements::skip(&format!("/dev/net/tun cannot be opened: {error}"));
    false
}

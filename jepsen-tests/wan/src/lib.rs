//! A wide area network on one machine, for tests and for `qsfs dev --link`.
//!
//! ```text
//!   host 0: network namespace ─ TUN device ─ access link ─┐
//!   host 1: network namespace ─ TUN device ─ access link ─┼─ core, without delay or limit
//!   host 2: network namespace ─ TUN device ─ access link ─┘
//! ```
//!
//! Each [`AccessLink`] has its own rates, delay, buffer and loss. A thread carries IP packets between the devices, so
//! the kernel's TCP sees the same round trips and losses as on a real line. The kernel needs no `netem`, and the
//! network of the machine is not changed.
//!
//! - [`LinkProfile`]: the links of a typical cluster, by name or with free parameters
//! - [`EmulatedNetwork`]: the hosts and the thread
//! - [`AddressPlan`]: the addresses of the hosts

mod addresses;
mod error;
mod host;
mod network;
mod profile;
mod queues;

pub use addresses::AddressPlan;
pub use error::WanError;
pub use host::EmulatedHost;
pub use network::EmulatedNetwork;
pub use profile::{AccessLink, LinkProfile};

//! The entry points for the program `qsfs`. They are not offered to other programs, and may change at any time.

pub use crate::agent::{change_agent, join_agent};
pub use crate::client::join_as_client;
pub use crate::disks::DiskArgument;
pub use crate::environment_file::move_comments;
pub use crate::file::{GATEWAY_ADDRESS, Machine, parse_gateway_address};
pub use crate::frontend::Frontend;
pub use crate::init::init;
pub use crate::join::join;
pub use crate::kits::keep_kit;
pub use crate::mount_point::seal_mount_point;
pub use crate::options::{ServiceOption, parse_option_name};
pub use crate::quiet_disks::QuietArguments;
pub use crate::recover::{RecoveryPlan, VolumeRecovery, set_up_recovered};
pub use crate::request::{InitRequest, JoinRequest, MachineRequest, parse_host};
pub use crate::service_user::ServiceUser;
pub use crate::services::{SERVICE_VARIABLE, Service, StoppedMetad};
pub use crate::systemd::{metad_variables, start_tied_services};
pub use crate::volumes::{MachineVolume, MountMode};

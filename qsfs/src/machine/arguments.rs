//! The options of `qsfs init` and `qsfs join`.

use crate::mount::MountArguments;
use crate::s3::ServeArguments;
use clap::Args;
use qsfs_admin::internal::{MACHINE_DATA_DIR, SurviveOption, has_systemd};
use qsfs_machine::internal::{
    DiskArgument, InitRequest, JoinRequest, MachineRequest, MountMode, QuietArguments,
    ServiceOption, parse_gateway_address, parse_host, parse_option_name,
};
use qsfs_proto::api::Secret;
use qsfs_proto::internal::Signatures;
use qsfs_zstor::id::{LocationName, NodeName, VolumeName};
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(Debug, Args)]
pub(crate) struct InitArguments {
    #[command(flatten)]
    machine: MachineArguments,
    /// Name of the volume. On a machine that is set up, a new name adds a volume [default: files]
    #[arg(long, value_name = "NAME")]
    volume: Option<VolumeName>,
    /// File to write the recovery kit to; later, a newer kit of the volume [default: ./NAME.kit; in the foreground,
    /// DATA/NAME.kit]
    #[arg(long, value_name = "FILE")]
    kit: Option<PathBuf>,
    /// How long the cluster keeps earlier states, whatever clients do, such as 30d [default: off]
    #[arg(long, value_name = "DURATION", value_parser = crate::volume::parse_retain)]
    retain: Option<Duration>,
    /// Failures that a new volume must survive, such as disk=2 [default: a disk, and a location if there are several]
    #[arg(long, value_name = "location=N,node=N,disk=N", value_parser = crate::volume::parse_survive_with_disks)]
    survive: Option<SurviveOption>,
    /// Signatures of all certificates; ml-dsa is quantum-safe
    #[arg(
        long,
        value_name = "ecdsa|ml-dsa",
        env = "QSFS_SIGNATURES",
        default_value_t
    )]
    signatures: Signatures,
    /// Only move the comments behind values in this file of a service to lines of their own
    #[arg(long, hide = true, value_name = "FILE")]
    pub(super) move_comments: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct JoinArguments {
    /// The token that the previous machine has printed. A machine without disks needs only a kit
    #[arg(env = "QSFS_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// File with the token, which keeps it out of process lists; - is standard input
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Recovery kit of the volume to mount. Without it, this machine cannot read the files. The kit of another volume
    /// adds that volume
    #[arg(long, value_name = "FILE")]
    kit: Option<PathBuf>,
    /// Run a metadata node even without disks, as the third vote for two homes
    #[arg(long)]
    voter: bool,
    /// Keep the policy of a volume that is only at one home, instead of copying the volume to another
    #[arg(long)]
    keep_policy: bool,
    #[command(flatten)]
    machine: MachineArguments,
}

/// The options that both commands have.
#[derive(Debug, Args)]
pub(crate) struct MachineArguments {
    /// Where this machine stands, such as home. Machines that can fail together have the same location
    #[arg(long, value_name = "NAME")]
    location: Option<LocationName>,
    /// Directory on a disk to store data in; its files stay as they are. Repeat this for each disk. SIZE limits what is
    /// stored there [default: nearly the whole disk]
    #[arg(long = "disk", value_name = "DIR[=SIZE]", help_heading = "Disks")]
    disks: Vec<DiskArgument>,
    #[command(flatten)]
    quiet: QuietArguments,
    /// Where to mount the volume [default: /mnt/NAME]
    #[arg(long, value_name = "DIR", help_heading = "Mount")]
    mount: Option<PathBuf>,
    /// How to mount it [default: home on a machine with a metadata node, otherwise reader]
    #[arg(long, value_name = "MODE", ignore_case = true, help_heading = "Mount")]
    mount_as: Option<MountMode>,
    /// Give the mount an option of `qsfs mount` or of its -o, such as cache-limit=200GiB or noatime. Repeat this for
    /// each option; earlier options stay
    #[arg(long, value_name = "NAME[=VALUE]", value_parser = ServiceOption::parse_for_mount::<MountArguments>)]
    #[arg(help_heading = "Mount")]
    mount_option: Vec<ServiceOption>,
    /// Remove an option of the mount
    #[arg(long, value_name = "NAME", value_parser = parse_option_name, help_heading = "Mount")]
    unset_mount_option: Vec<String>,
    /// Do not mount the volume on this machine
    #[arg(long, conflicts_with_all = ["mount", "mount_as", "mount_option"])]
    #[arg(help_heading = "Mount")]
    no_mount: bool,
    /// Also serve the volume over S3 at this address, such as :9000. All mounts that write must then be shared
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse_gateway_address)]
    #[arg(help_heading = "S3 gateway")]
    s3: Option<SocketAddr>,
    /// Give the gateway an option of `qsfs s3 serve`, such as tls-cert=FILE. Repeat this for each option; earlier
    /// options stay
    #[arg(long, value_name = "NAME[=VALUE]", value_parser = ServiceOption::parse_for_gateway::<ServeArguments>)]
    #[arg(help_heading = "S3 gateway")]
    s3_option: Vec<ServiceOption>,
    /// Remove an option of the gateway
    #[arg(long, value_name = "NAME", value_parser = parse_option_name, help_heading = "S3 gateway")]
    unset_s3_option: Vec<String>,
    /// Stop serving the volume over S3
    #[arg(long, conflicts_with_all = ["s3", "s3_option"], help_heading = "S3 gateway")]
    no_s3: bool,
    /// Webhook that is told of problems, and once a week that all is well, such as ntfy.sh/TOPIC; or off. Homes
    /// that join later get it too. Other users can see a command line, but not the variable
    // This is checked later, because clap would repeat the secret in its error.
    #[arg(long, env = "QSFS_NOTIFY", hide_env_values = true, value_name = "URL")]
    #[arg(value_parser = |text: &str| Ok::<_, Infallible>(Secret(text.to_owned())))]
    notify: Option<Secret>,
    /// Name of this machine [default: host name]
    #[arg(long, help_heading = "Network")]
    name: Option<NodeName>,
    /// Host name or IP address at which the other machines reach this one [default: the address that leads to the
    /// cluster, or the only one]
    #[arg(long, value_name = "HOST", value_parser = parse_host, help_heading = "Network")]
    advertise: Option<String>,
    /// IP address to listen on [default: all]
    #[arg(long, value_name = "ADDRESS", help_heading = "Network")]
    listen: Option<IpAddr>,
    /// Port of the metadata node. The agent's port is higher by 10 [default: 7400]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=65_525))]
    #[arg(help_heading = "Network")]
    port: Option<u16>,
    /// Directory for keys, metadata and settings. Any other than the default implies --foreground
    #[arg(long, value_name = "DATA", default_value = MACHINE_DATA_DIR, help_heading = "Services")]
    data: PathBuf,
    /// Run all processes until this command is stopped, instead of setting up services [default without systemd]
    #[arg(short, long, help_heading = "Services")]
    foreground: bool,
}

impl From<InitArguments> for InitRequest {
    fn from(given: InitArguments) -> Self {
        Self {
            machine: given.machine.into(),
            volume: given.volume,
            kit: given.kit,
            retain: given.retain,
            survive: given.survive,
            signatures: given.signatures,
        }
    }
}

impl JoinArguments {
    /// Reads the file of the token.
    pub(super) fn into_request(self) -> JoinRequest {
        let (token, token_file_error) =
            match self.token_file.as_deref().map(crate::token::read_file) {
                Some(Ok(token)) => (Some(token), None),
                Some(Err(error)) => (None, Some(error)),
                None => (self.token.filter(|text| !text.trim().is_empty()), None),
            };
        JoinRequest {
            machine: self.machine.into(),
            token,
            token_file_error,
            kit: self.kit,
            voter: self.voter,
            keep_policy: self.keep_policy,
        }
    }
}

impl From<MachineArguments> for MachineRequest {
    fn from(given: MachineArguments) -> Self {
        Self {
            is_foreground: given.foreground
                || given.data != Path::new(MACHINE_DATA_DIR)
                || !has_systemd(),
            has_fuse: Path::new("/dev/fuse").exists(),
            location: given.location,
            disks: given.disks,
            quiet: given.quiet,
            mount: given.mount,
            mount_as: given.mount_as,
            mount_option: given.mount_option,
            unset_mount_option: given.unset_mount_option,
            no_mount: given.no_mount,
            s3: given.s3,
            s3_option: given.s3_option,
            unset_s3_option: given.unset_s3_option,
            no_s3: given.no_s3,
            notify: given.notify.filter(|Secret(url)| !url.trim().is_empty()),
            name: given.name,
            advertise: given.advertise,
            listen: given.listen,
            port: given.port,
            data: given.data,
        }
    }
}

//! The side of the new process.

use super::channel::{ReplaceChannel, is_closed, unexpected};
use super::messages::{MountTerms, ReplaceMessage};
use super::{InheritedMount, ReplaceError};
use crate::fuse::{MoreMountFlags, MountedVolume};
use crate::run::MountOptions;
use qsfs_volume::control::short_path;
use qsfs_volume::store::layout::StateDir;
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

/// How long the old process may take to send its writes over a slow link. It gives up by itself when they stall.
const STATE_MAX: Duration = Duration::from_secs(24 * 3600);
/// How long the old process may then take to stop.
const ANSWER_MAX: Duration = Duration::from_secs(300);

/// Makes the process of a running mount stop, and returns the mount for [`crate::run::RunOptions::inherited`]. Check
/// the options with [`qsfs_volume::Volume::check_options`] first. If this process cannot serve the mount, it must end,
/// so that the old process continues. Blocking.
pub fn take_mount(
    options: &MountOptions,
    flags: MoreMountFlags,
) -> Result<Arc<InheritedMount>, ReplaceError> {
    take_mount_as(options, flags, false, false)
}

/// As [`take_mount`], for a shared or an unshared mount, with or without a home.
pub fn take_mount_as(
    options: &MountOptions,
    flags: MoreMountFlags,
    is_shared: bool,
    is_home: bool,
) -> Result<Arc<InheritedMount>, ReplaceError> {
    let mounted = MountedVolume::find(&options.mountpoint).ok_or(ReplaceError::NotMounted)?;
    let socket = StateDir::new(&options.state_dir).replace_socket();
    let channel = match short_path(&socket).and_then(|(_dir, path)| UnixStream::connect(path)) {
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::NotFound | ErrorKind::ConnectionRefused
            ) =>
        {
            return Err(ReplaceError::NotOffered(options.state_dir.clone()));
        }
        connected => ReplaceChannel(connected?),
    };
    // Each worker opens the device, and by then the old process has ended.
    let device = std::fs::File::options()
        .read(true)
        .write(true)
        .open("/dev/fuse");
    device.map_err(|error| {
        std::io::Error::new(error.kind(), format!("opening /dev/fuse: {error}"))
    })?;
    let terms = MountTerms::new(mounted.path(), options, flags, is_shared)
        .at_home(is_home)
        .in_role(mounted.options().contains(&"ro".to_owned()));
    channel.send(&ReplaceMessage::Request(terms), &[])?;
    let (state, descriptors) = match channel.receive(STATE_MAX)? {
        (ReplaceMessage::State(state), descriptors) => (state, descriptors),
        (ReplaceMessage::Refused(why), _) => return Err(ReplaceError::Refused(why)),
        _ => return Err(unexpected().into()),
    };
    let [device, lock] = descriptors.try_into().map_err(|_| unexpected())?;
    match channel.receive(ANSWER_MAX) {
        Ok((ReplaceMessage::Stopped, _)) => {}
        // An old process that was killed has stopped too.
        Err(error) if is_closed(&error) => {}
        Ok((ReplaceMessage::Refused(why), _)) => return Err(ReplaceError::Refused(why)),
        Ok(_) => return Err(unexpected().into()),
        Err(error) => return Err(error.into()),
    }
    Ok(InheritedMount::new(*state, device, lock, Some(channel)))
}

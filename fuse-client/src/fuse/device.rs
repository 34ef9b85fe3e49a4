//! Asks `/dev/fuse` what it can do, before a mount depends on it.

use nix::errno::Errno;
use std::fs::File;
use std::os::fd::AsRawFd;

/// `FUSE_DEV_IOC_CLONE` of `linux/fuse.h`.
const CLONE: libc::Ioctl = nix::request_code_read!(229, 0, size_of::<u32>());

/// Whether each worker thread can get a descriptor of its own. `qemu-user` does not pass that request on. fuser would
/// find out only after mounting, and then start no worker, so that every access would hang.
pub(super) fn can_be_cloned() -> bool {
    let Ok(device) = File::options().read(true).write(true).open("/dev/fuse") else {
        return false;
    };
    // A kernel that knows the request refuses this descriptor, with another error than for an unknown request.
    let mut no_descriptor = u32::MAX;
    #[expect(unsafe_code, reason = "fuser keeps its form of this request private")]
    // SAFETY: the device is open, and the request reads only the four bytes that the pointer leads to.
    let answer = unsafe { libc::ioctl(device.as_raw_fd(), CLONE, &raw mut no_descriptor) };
    !matches!(Errno::result(answer), Err(Errno::ENOTTY | Errno::ENOSYS))
}

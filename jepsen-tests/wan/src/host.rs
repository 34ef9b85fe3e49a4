//! One host: a network namespace whose only way out is a TUN device.

use crate::{AddressPlan, WanError};
use nix::sched::{CloneFlags, setns, unshare};
use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

const DEVICE: &str = "wan0";

/// Packets that a device holds until the emulator reads them: enough for a pause of that thread on a busy machine.
const DEVICE_QUEUE_PACKETS: u32 = 10_000;

/// Where `ip` may be, although the `PATH` of ordinary users does not have it.
const SYSTEM_PATH: &str = "/usr/sbin:/sbin:/usr/bin:/bin";

/// A host of an [`EmulatedNetwork`](crate::EmulatedNetwork).
#[derive(Debug)]
pub struct EmulatedHost {
    index: usize,
    plan: AddressPlan,
    namespace: File,
}

impl EmulatedHost {
    /// Creates a host. Returns it with its device, from which the packets that it sends can be read.
    pub(crate) fn create(index: usize, plan: AddressPlan) -> Result<(Self, File), WanError> {
        on_own_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET).map_err(WanError::during(
                "create a network namespace, which needs CAP_SYS_ADMIN",
            ))?;
            let namespace = File::open("/proc/thread-self/ns/net")
                .map_err(WanError::during("open a network namespace in /proc"))?;
            let device = open_device().map_err(WanError::during(
                "create a device with /dev/net/tun, which must exist and be writable for this user",
            ))?;
            ip(&format!(
                "link set lo up\nlink set {DEVICE} txqueuelen {DEVICE_QUEUE_PACKETS} up\n"
            ))?;
            if plan == AddressPlan::Loopback {
                // Otherwise all of 127.0.0.0/8 stays within the host.
                ip("address del 127.0.0.1/8 dev lo\naddress add 127.0.0.1/32 dev lo\n")?;
                std::fs::write("/proc/sys/net/ipv4/conf/all/route_localnet", "1")
                    .map_err(WanError::during("write to /proc/sys in a new namespace"))?;
            }
            let host = Self {
                index,
                plan,
                namespace,
            };
            host.set_address(1)?;
            Ok((host, device))
        })
    }

    /// Replaces the address of the host by [`AddressPlan::address`] with this last part. Open connections die silently.
    pub fn set_address(&self, last_part: u8) -> Result<(), WanError> {
        let address = self.plan.address(self.index, last_part);
        let prefix = self.plan.prefix();
        let flags = if address.is_ipv6() { "nodad" } else { "" };
        // Cubic is the default of most machines, whatever that of this one is. A socket can still choose another one.
        self.enter(|| {
            ip(&format!(
                "address flush dev {DEVICE}\n\
                 address add {address} dev {DEVICE} scope global {flags}\n\
                 route replace {prefix} dev {DEVICE} congctl cubic\n"
            ))
        })
    }

    /// Runs `work` on this host. The sockets, threads and processes that it creates stay on the host.
    ///
    /// # Panics
    /// If `work` does, or if the process has given up the right with which it made the host.
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        on_own_thread(|| {
            setns(&self.namespace, CloneFlags::CLONE_NEWNET)
                .expect("the creator of a namespace can enter it");
            work()
        })
    }

    /// A file by which other processes can enter the namespace, as long as this process has the host.
    pub fn namespace_file(&self) -> PathBuf {
        let descriptor = self.namespace.as_raw_fd();
        format!("/proc/{}/fd/{descriptor}", std::process::id()).into()
    }
}

/// A namespace belongs to a thread, so a short-lived thread leaves the rest of the process where it is.
fn on_own_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let ended = std::thread::scope(|scope| scope.spawn(work).join());
    ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

#[expect(unsafe_code, reason = "neither std nor nix creates TUN devices")]
fn open_device() -> io::Result<File> {
    let device = File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open("/dev/net/tun")?;
    // SAFETY: the structure has only numbers and raw pointers, for which zero is a valid value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (place, letter) in request.ifr_name.iter_mut().zip(DEVICE.bytes()) {
        *place = libc::c_char::from_ne_bytes([letter]);
    }
    request.ifr_ifru.ifru_flags =
        libc::c_short::try_from(libc::IFF_TUN | libc::IFF_NO_PI).map_err(io::Error::other)?;
    // SAFETY: the descriptor is open, and TUNSETIFF reads and writes one `ifreq`.
    let answer = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
    nix::errno::Errno::result(answer)?;
    Ok(device)
}

/// Runs commands of `ip`, one per line, in the namespace of this thread.
fn ip(commands: &str) -> Result<(), WanError> {
    let run = || {
        let path = std::env::var("PATH").unwrap_or_default();
        let mut child = Command::new("ip")
            .args(["-batch", "-"])
            .env("PATH", format!("{SYSTEM_PATH}:{path}"))
            .stdin(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        if let Some(mut input) = child.stdin.take() {
            input.write_all(commands.as_bytes())?;
        }
        child.wait_with_output()
    };
    let output = run().map_err(WanError::during("run ip, which is in the package iproute2"))?;
    if output.status.success() {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&output.stderr);
    Err(WanError::Configuration(text.trim().to_owned()))
}

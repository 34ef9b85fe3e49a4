//! Programs that wait in the mount get signals. The store never ends a wait by itself, so a program that ends was
//! interrupted.

use super::{Mounted, WORKER_THREADS, kernel_is_before, run};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use qsfs_fs::filesystem::testing::MemoryStore;
use qsfs_wait::block_until;
use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, ExitStatus};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The programs call libc, because Python would repeat a call after EINTR. `done` exits with the errno of a failure.
const PRELUDE: &str = r"
import ctypes, mmap, os, signal, sys
libc = ctypes.CDLL(None, use_errno=True)
signal.signal(signal.SIGALRM, lambda *_: None)
signal.signal(signal.SIGINT, lambda *_: None)
memory = mmap.mmap(-1, 4 << 20)
buffer = ctypes.byref(ctypes.c_char.from_buffer(memory))
def file(flags=0): return os.open(sys.argv[1], os.O_RDWR | os.O_CREAT | flags)
def done(result): os._exit(ctypes.get_errno() if result < 0 else 0)
";

const READ: &str = "done(libc.read(file(), buffer, 1 << 20))";
const DIRECT_READ: &str = "done(libc.read(file(os.O_DIRECT), buffer, 4 << 20))";
/// The fault is repeated after a handler has returned, so this handler exits, with the number of the signal.
const MAPPED_READ: &str = "libc.signal(signal.SIGINT, libc._exit); mmap.mmap(file(), 0)[5000]";
const APPEND: &str = "done(libc.write(file(os.O_APPEND), buffer, 4096))";
const DIRECT_APPEND: &str = "done(libc.write(file(os.O_APPEND | os.O_DIRECT), buffer, 4096))";
const SYNCED_APPEND: &str = "done(libc.write(file(os.O_APPEND | os.O_DSYNC), buffer, 4096))";
const SYNC: &str = "done(libc.fsync(file()))";
const SYNC_DIRECTORY: &str = "done(libc.fsync(os.open(os.path.dirname(sys.argv[1]), os.O_RDONLY)))";

/// A program that waits in the mount. If the test fails, the store lets it go.
struct Waiting<'a> {
    child: Child,
    store: &'a MemoryStore,
}

impl<'a> Waiting<'a> {
    /// Runs the code on a file, and returns when it has raised the counter of the store.
    fn start(mounted: &'a Mounted, name: &str, code: &str, counter: &AtomicU64) -> Self {
        let before = counter.load(Ordering::Relaxed);
        let mut python = Command::new("python3");
        python.args(["-c", &format!("{PRELUDE}{code}")]);
        let child = python.arg(mounted.path.join(name)).spawn().unwrap();
        let store = &mounted.store;
        let waiting = Self { child, store };
        block_until(code, || counter.load(Ordering::Relaxed) > before);
        waiting
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.id().cast_signed()), signal).unwrap();
    }

    fn end(mut self) -> ExitStatus {
        block_until("the program ends", || {
            self.child.try_wait().unwrap().is_some()
        });
        self.child.wait().unwrap()
    }

    /// Sends a harmless signal first, because the kernel reports only one.
    fn interrupt(self, signal: Signal) -> ExitStatus {
        self.signal(Signal::SIGALRM);
        std::thread::sleep(Duration::from_millis(50));
        self.signal(signal);
        self.end()
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.store.away.store(false, Ordering::Relaxed);
            self.store.full.store(false, Ordering::Relaxed);
            let _ = self.child.kill();
        }
    }
}

/// Checks that the code ends by SIGKILL, and with this exit code after Ctrl-C.
fn check_signals(code: &str, after_ctrl_c: i32, mut interrupt: impl FnMut(Signal) -> ExitStatus) {
    assert_eq!(
        interrupt(Signal::SIGKILL).signal(),
        Some(libc::SIGKILL),
        "{code}"
    );
    let status = interrupt(Signal::SIGINT);
    if code == MAPPED_READ && repeats_faults_before_handlers() && status.code().is_none() {
        assert_eq!(status.signal(), Some(libc::SIGBUS));
    } else {
        assert_eq!(status.code(), Some(after_ctrl_c), "{code}: {status}");
    }
}

/// Whether the kernel repeats an interrupted page fault at once, which then fails. User-Mode Linux does so in later
/// versions too.
fn repeats_faults_before_handlers() -> bool {
    let processor = fs::read_to_string("/proc/cpuinfo").unwrap();
    kernel_is_before([5, 7]) || processor.contains("User Mode Linux")
}

/// Writes files that are only on the backends, which then stop answering.
fn cold_files(mounted: &Mounted, names: &[&str]) -> Vec<u8> {
    let contents: Vec<u8> = (0..4_u32 << 20).map(|n| (n % 251) as u8).collect();
    for name in names {
        fs::write(mounted.path.join(name), &contents).unwrap();
    }
    mounted.handle().drop_kernel_pages().unwrap();
    mounted.store.remote.store(true, Ordering::Relaxed);
    mounted.store.away.store(true, Ordering::Relaxed);
    contents
}

#[test]
fn cold_reads_are_interrupted_and_leave_no_page_locked() {
    let Some(mounted) = Mounted::new() else {
        return;
    };
    let contents = cold_files(&mounted, &["file"]);
    for (code, exit_code) in [
        (READ, libc::EINTR),
        (DIRECT_READ, libc::EINTR),
        (MAPPED_READ, libc::SIGINT),
    ] {
        check_signals(code, exit_code, |signal| {
            let status =
                Waiting::start(&mounted, "file", code, &mounted.store.fetches).interrupt(signal);
            // This waits for the read-ahead that the program has left behind.
            std::thread::scope(|scope| {
                let dropping = scope.spawn(|| mounted.handle().drop_kernel_pages().unwrap());
                block_until("the pages are unlocked", || dropping.is_finished());
            });
            status
        });
    }
    mounted.store.away.store(false, Ordering::Relaxed);
    assert!(fs::read(mounted.path.join("file")).unwrap() == contents);
}

#[test]
fn a_reader_outlives_the_interruption_of_another_one_of_the_same_pages() {
    let Some(mounted) = Mounted::new() else {
        return;
    };
    let contents = cold_files(&mounted, &["file"]);
    let first = Waiting::start(&mounted, "file", READ, &mounted.store.fetches);
    std::thread::scope(|scope| {
        let second = scope.spawn(|| fs::read(mounted.path.join("file")).unwrap());
        // If the second reader holds the lock of the page, the kernel lets only a fatal signal end the first one.
        let status = first.interrupt(Signal::SIGKILL);
        assert_eq!(status.signal(), Some(libc::SIGKILL));
        mounted.store.away.store(false, Ordering::Relaxed);
        assert!(second.join().unwrap() == contents);
    });
}

#[test]
fn an_interrupted_write_has_written_what_it_reports() {
    let Some(mounted) = Mounted::new() else {
        return;
    };
    let store = &mounted.store;
    let size = || fs::read(mounted.path.join("file")).unwrap().len();
    let interrupt = |code| {
        let mounted = &mounted;
        move |signal| Waiting::start(mounted, "file", code, &store.appends).interrupt(signal)
    };
    store.full.store(true, Ordering::Relaxed);
    for code in [APPEND, DIRECT_APPEND] {
        check_signals(code, libc::EINTR, interrupt(code));
    }
    store.full.store(false, Ordering::Relaxed);
    assert_eq!(
        (size(), mounted.filesystem.namespace().file_bytes()),
        (0, 0)
    );
    store.slow.store(true, Ordering::Relaxed);
    for code in [APPEND, DIRECT_APPEND] {
        check_signals(code, 0, interrupt(code));
    }
    assert_eq!(size(), 4 * 4096);
}

#[test]
fn an_interrupted_sync_fails() {
    let Some(mounted) = Mounted::new() else {
        return;
    };
    for (code, errno) in [
        (SYNC, libc::EINTR),
        (SYNC_DIRECTORY, libc::EINTR),
        (SYNCED_APPEND, libc::EIO),
    ] {
        check_signals(code, errno, |signal| {
            let _hanging = mounted.store.disk.lock();
            Waiting::start(&mounted, "file", code, &mounted.store.syncs).interrupt(signal)
        });
    }
}

#[test]
fn harmless_signals_interrupt_nothing_and_waits_occupy_no_worker() {
    let Some(mounted) = Mounted::new() else {
        return;
    };
    let store = &mounted.store;
    cold_files(&mounted, &["cached", "direct"]);
    store.full.store(true, Ordering::Relaxed);
    let hanging = store.disk.lock();
    let mut programs = vec![
        Waiting::start(&mounted, "direct", DIRECT_READ, &store.fetches),
        Waiting::start(&mounted, "cached", READ, &store.fetches),
        Waiting::start(&mounted, "synced", SYNC, &store.syncs),
    ];
    for name in (0..=WORKER_THREADS).map(|number| number.to_string()) {
        programs.push(Waiting::start(&mounted, &name, APPEND, &store.appends));
        // The file is created after the handlers are set.
        block_until("the file exists", || mounted.path.join(&name).exists());
    }
    for _ in 0..10 {
        for signal in [Signal::SIGALRM, Signal::SIGCHLD, Signal::SIGURG] {
            programs.iter().for_each(|program| program.signal(signal));
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    run(Command::new("ls").arg("-l").arg(&mounted.path));
    run(Command::new("df").arg(&mounted.path));
    assert!(
        programs
            .iter_mut()
            .all(|program| program.child.try_wait().unwrap().is_none())
    );
    store.away.store(false, Ordering::Relaxed);
    store.full.store(false, Ordering::Relaxed);
    drop(hanging);
    for program in programs {
        assert_eq!(program.end().code(), Some(0));
    }
}

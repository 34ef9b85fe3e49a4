//! `qsfs cache warm`, `pin` and `unpin`: bring files to the local disk before they are read.

use crate::exit::CommandError;
use crate::output::{TextTable, print, print_json, printable};
use crate::{progress, units};
use anyhow::{anyhow, bail};
use clap::Args;
use qsfs_proto::ErrorKind;
use qsfs_volume::control::{
    Client, ControlError, MountLocation, PinList, PinState, PinStatus, find, requests,
};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The shortest time between two looks at a pin whose data is being fetched.
const LOOK_EVERY: Duration = Duration::from_millis(300);
/// A look at a large pin keeps the mount busy, so the pause is at least this many times as long as the look.
const LOOK_PAUSE_FACTOR: u32 = 4;
/// `cache pin` stops waiting if the mount reports a problem and nothing has arrived for this long. The problem alone
/// means little, because it may be over or belong to another pin.
const STALLED_AFTER: Duration = Duration::from_secs(30);

/// Arguments of `qsfs cache warm`.
#[derive(Debug, Args)]
pub(crate) struct WarmArguments {
    /// File or directory in a mounted volume
    path: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Arguments of `qsfs cache pin`.
#[derive(Debug, Args)]
pub(crate) struct PinArguments {
    /// File or directory in a mounted volume [default: list the pins of the mount of the current directory]
    path: Option<PathBuf>,
    /// Return at once, and let the mount fetch the data in the background
    #[arg(long, requires = "path")]
    no_wait: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Returns `None` if the mount is too old to know the request.
pub(crate) fn if_known<T>(answer: Result<T, ControlError>) -> Result<Option<T>, ControlError> {
    match answer {
        Err(ControlError::Refused { code, .. }) if code == "INVALID" => Ok(None),
        answer => answer.map(Some),
    }
}

fn required<T>(answer: Result<T, ControlError>) -> anyhow::Result<T> {
    if_known(answer)?.ok_or_else(|| {
        anyhow!(
            "the mount was started by an older version of qsfs, which cannot warm or pin files: unmount it and mount \
             it again"
        )
    })
}

/// Finds the mount of a path, and tells a path that does not exist from a path outside of all mounts.
fn locate(path: &Path) -> anyhow::Result<MountLocation> {
    if let Err(error) = path.metadata() {
        bail!("{}: {error}", path.display());
    }
    Ok(find(path)?)
}

pub(crate) async fn warm(arguments: &WarmArguments) -> anyhow::Result<()> {
    let found = locate(&arguments.path)?;
    let bar = progress::bytes("warming");
    let answer = Client::new(found.socket)
        .call_with_progress(requests::Warm { path: found.below }, |step| {
            bar.set_length(step.total_bytes);
            bar.set_position(step.done_bytes);
        })
        .await;
    bar.finish_and_clear();
    let warmed = required(answer)?;
    let contents = warmed.contents;
    match arguments.json {
        true => print_json("warmed", &warmed)?,
        false => print(&format!(
            "fetched {}; {} of {} in {} files are local\n",
            units::bytes(warmed.fetched_bytes),
            units::bytes(contents.local_bytes),
            units::bytes(contents.bytes),
            contents.files
        ))?,
    }
    if contents.local_bytes < contents.bytes {
        let text =
            "the cache has evicted a part of the data for other data; `qsfs cache pin` keeps it";
        return Err(CommandError::new(ErrorKind::FindingsRemain, text).into());
    }
    Ok(())
}

pub(crate) async fn pin(arguments: &PinArguments) -> anyhow::Result<()> {
    let found = locate(arguments.path.as_deref().unwrap_or(Path::new(".")))?;
    let client = Client::new(&found.socket);
    let path = found.below.clone();
    let mut list = required(match arguments.path {
        Some(_) => client.call(requests::Pin { path }).await,
        None => client.call(requests::Pins).await,
    })?;
    if arguments.path.is_some() && !arguments.no_wait {
        list = until_local(&client, &found.below, list).await?;
    }
    match arguments.json {
        true => print_json("pinned", &list),
        false if list.pins.is_empty() && list.problem.is_empty() => print("nothing is pinned\n"),
        false => print(&describe(&list, &found.root)),
    }
}

/// Tells whether the mount is still getting closer to completing a pin.
struct FetchProgress {
    most_local_bytes: u64,
    /// The data of the other pins counts too, because the mount may fetch it first.
    least_missing_bytes: u64,
    advanced_at: Instant,
}

impl FetchProgress {
    const fn new(now: Instant) -> Self {
        Self {
            most_local_bytes: 0,
            least_missing_bytes: u64::MAX,
            advanced_at: now,
        }
    }

    /// Notes what is local of the pin and what is missing of all pins, and returns whether the fetch has stalled.
    fn has_stalled(&mut self, local_bytes: u64, missing_bytes: u64, now: Instant) -> bool {
        if local_bytes > self.most_local_bytes || missing_bytes < self.least_missing_bytes {
            self.advanced_at = now;
        }
        self.most_local_bytes = self.most_local_bytes.max(local_bytes);
        self.least_missing_bytes = self.least_missing_bytes.min(missing_bytes);
        now - self.advanced_at >= STALLED_AFTER
    }
}

/// Waits until the data of a new pin is local, and shows the progress.
async fn until_local(client: &Client, path: &Path, mut list: PinList) -> anyhow::Result<PinList> {
    let of_path = |list: &PinList| {
        let found = list.pins.iter().find(|pin| pin.path == path).cloned();
        found.ok_or_else(|| anyhow!("the pin was removed by another command"))
    };
    // The size at the start is the goal, because a tree that keeps growing may never be complete.
    let first = of_path(&list)?.contents;
    let bar = progress::bytes("fetching").with_finish(indicatif::ProgressFinish::AndClear);
    bar.set_length(first.bytes - first.local_bytes);
    let mut pause = LOOK_EVERY;
    let mut fetch = FetchProgress::new(Instant::now());
    loop {
        let pin = of_path(&list)?;
        let local_bytes = pin.contents.local_bytes;
        let missing = |pin: &PinStatus| pin.contents.bytes - pin.contents.local_bytes;
        let missing_bytes = list.pins.iter().map(missing).sum();
        let has_stalled = fetch.has_stalled(local_bytes, missing_bytes, Instant::now());
        match pin.state {
            PinState::Local => return Ok(list),
            PinState::Fetching if local_bytes >= first.bytes => return Ok(list),
            PinState::TooLarge | PinState::NotFound => {
                bail!("the path is pinned, but its state is: {}", state(&pin));
            }
            _ if has_stalled && !list.problem.is_empty() => bail!(
                "the path is pinned, but its data is not local yet, and the mount keeps trying to fetch it: {}",
                printable(&list.problem)
            ),
            _ => bar.set_position(local_bytes.saturating_sub(first.local_bytes)),
        }
        tokio::time::sleep(pause).await;
        let asked = Instant::now();
        list = client.call(requests::Pins).await?;
        pause = LOOK_EVERY.max(asked.elapsed() * LOOK_PAUSE_FACTOR);
    }
}

pub(crate) async fn unpin(path: &Path) -> anyhow::Result<()> {
    // A pinned path may be gone, or lead through a symlink by now. So each ancestor is tried with the rest as typed.
    let whole = std::path::absolute(path)?;
    let mut first_refusal = None;
    for ancestor in whole.ancestors() {
        let Ok(found) = find(ancestor) else { continue };
        let rest = whole.strip_prefix(ancestor)?;
        let path = found.below.components().chain(rest.components()).collect();
        match Client::new(found.socket)
            .call(requests::Unpin { path })
            .await
        {
            Err(error) if matches!(&error, ControlError::Refused { code, .. } if code == "NOT_FOUND") =>
            {
                first_refusal.get_or_insert(error);
            }
            answer => return required(answer).map(drop),
        }
    }
    let not_mounted = || ControlError::NotMounted(path.to_owned());
    Err(first_refusal.unwrap_or_else(not_mounted).into())
}

/// Describes the pins of the mount at `root`. The text is empty if there are none and nothing is wrong.
pub(crate) fn describe(list: &PinList, root: &Path) -> String {
    if list.pins.is_empty() {
        return match list.problem.is_empty() {
            true => String::new(),
            false => format!("{}\n", printable(&list.problem)),
        };
    }
    let mut table = TextTable::new(&["PINNED", "FILES", "SIZE", "LOCAL", "STATE"]);
    for pin in &list.pins {
        let path: PathBuf = root.components().chain(pin.path.components()).collect();
        table.row(vec![
            path.display().to_string(),
            pin.contents.files.to_string(),
            units::bytes(pin.contents.bytes),
            units::bytes(pin.contents.local_bytes),
            state(pin).to_owned(),
        ]);
    }
    let mut text = format!(
        "{}the pins need {} of at most {}\n",
        table.render(),
        units::bytes(list.bytes),
        units::bytes(list.limit_bytes)
    );
    if !list.problem.is_empty() {
        text.push_str(&format!(
            "some pinned data is not local: {}\n",
            printable(&list.problem)
        ));
    }
    text
}

const fn state(pin: &PinStatus) -> &'static str {
    match pin.state {
        PinState::Scanning => "scanning",
        PinState::Fetching => "fetching",
        PinState::Local => "local",
        PinState::TooLarge => "too large for the cache",
        PinState::NotFound => "not found",
        _ => "unknown",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fetch_has_stalled_only_if_no_pin_gets_closer_to_its_end() {
        let start = Instant::now();
        let mut fetch = FetchProgress::new(start);
        let mut look = |step: u32, local_bytes, missing_bytes| {
            fetch.has_stalled(local_bytes, missing_bytes, start + STALLED_AFTER * step)
        };
        assert!(!look(0, 0, 100));
        assert!(!look(1, 0, 90));
        assert!(!look(2, 10, 200));
        assert!(look(3, 10, 150));
    }

    #[test]
    fn a_mount_that_does_not_know_the_request_is_called_older() {
        let refusal = |code: &str| {
            let answer: Result<(), _> = Err(ControlError::Refused {
                code: code.to_owned(),
                text: "the words of the mount".to_owned(),
                exit_code: 2,
            });
            required(answer).expect_err("it was refused").to_string()
        };
        assert!(refusal("INVALID").contains("older version of qsfs"));
        assert_eq!(refusal("FAILED"), "the words of the mount");
    }
}

//! `just bench-office [--tenth | --hundredth] [CHECK...]`: what the routine work and the checks cost with 30 million
//! files and a million records. Every record has real shards, but of 3 kB instead of 64 MiB. `--few-records` leaves out
//! nine tenths of them, which take most of the time.
//!
//! The checks are `drill`, `extract`, `mirror`, `accept-loss`, `fsck` and `recover`. The first three handle every file
//! or record, which takes long, so they run only if they are named. An extraction needs an inode and a block per file
//! in the temporary directory, and a mirror one per record. `seeded-mirror` and `going-back` run alone.

mod going_back;
mod namespace;
mod seeded_mirror;

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use namespace::{FILE_BYTES, Tree};
use qsfs_jepsen_tests::binary::measured_program;
use qsfs_jepsen_tests::losses::{Backends, Loss, ThreeLocations};
use qsfs_jepsen_tests::process::{all_naming, resident_bytes, unmount_lazily};
use qsfs_jepsen_tests::wait::{holds, wait_within};
use qsfs_proto::api::Mutation;
use qsfs_proto::client::MetadClient;
use qsfs_proto::context::Context;
use qsfs_shards::NewObject;
use qsfs_volume::kit::RecoveryKit;
use qsfs_volume::lease::HeldLease;
use qsfs_volume::store::layout::StateDir;
use qsfs_zstor::codec::{ObjectIds, Stripe};
use qsfs_zstor::id::{ClientId, DatafileId, Salt, Stream, VolumeId};
use qsfs_zstor::random::os_rng;
use qsfs_zstor::record::EncodingRecord;
use std::process::Stdio;
use std::time::{Duration, Instant};

const RECORDS_PER_COMMIT: usize = 256;
const PATIENCE: Duration = Duration::from_secs(1800);
/// Compaction would merge the small datafiles.
const MOUNT: &str =
    "mount files ~/mnt --kit ~/files.kit --compaction-limit pause --takeover --state-dir";

fn peak_mib(pid: i32) -> u64 {
    resident_bytes(pid).map_or(0, |(_, peak)| peak >> 20)
}

/// Runs a command, and prints its time and the highest memory that it and the mounts it has started had together.
fn measure(cluster: &ThreeLocations, what: &str, line: &str) -> Result<()> {
    let before = all_naming(&cluster.path(""));
    let begun = Instant::now();
    let mut child = cluster
        .admin
        .command()
        .args(cluster.words(line))
        .stdout(Stdio::null())
        .spawn()?;
    let mut peak = 0;
    let status = loop {
        let started = all_naming(&cluster.path(""))
            .into_iter()
            .filter(|process| !before.contains(process));
        peak = peak.max(started.map(|(pid, _)| peak_mib(pid)).sum());
        match child.try_wait()? {
            Some(status) => break status,
            None => std::thread::sleep(Duration::from_millis(100)),
        }
    };
    ensure!(status.success(), "qsfs {line}: {status}");
    println!(
        "| {what} | {:.1} s, {peak} MiB |",
        begun.elapsed().as_secs_f64()
    );
    Ok(())
}

/// Takes the lease of a volume. Also returns its first record, as a model for new ones.
async fn become_writer(
    cluster: &ThreeLocations,
    volume: VolumeId,
) -> Result<(MetadClient, HeldLease, EncodingRecord)> {
    let client = ClientId::random(&mut os_rng());
    let metad = Context::load(&cluster.path("admin/cluster.toml"))?.client(client)?;
    let lease = qsfs_volume::lease::acquire(&metad, volume, client, true).await?;
    let model = metad
        .list_records(volume, None, DatafileId(0), 1)
        .await?
        .pop()
        .context("no journal")?;
    Ok((metad, lease, model))
}

/// Stores and commits the datafiles of a tree. The volume must not be mounted.
async fn store_datafiles(cluster: &ThreeLocations, backends: &Backends, tree: &Tree) -> Result<()> {
    let kit = RecoveryKit::load(&cluster.path("files.kit"))?;
    let volume = backends.volume.id;
    let (metad, lease, model) = become_writer(cluster, volume).await?;
    let places: Vec<_> = model.shards.iter().map(|shard| shard.backend).collect();
    let plain = vec![b'x'; usize::try_from(tree.files_per_datafile() * FILE_BYTES)?];
    let store = async |id| {
        let ids = ObjectIds {
            volume,
            stream: Stream::Data,
            datafile: DatafileId(id),
            epoch: lease.epoch.get(),
            salt: Salt::random(&mut os_rng()),
        };
        let object = NewObject::encode(&kit.key, ids, model.geometry, &plain)?;
        let record = object.record(&places)?;
        object.store(&backends.clients, &record).await?;
        anyhow::Ok(record)
    };
    let stored = stream::iter(tree.datafiles.clone())
        .map(store)
        .buffered(RECORDS_PER_COMMIT);
    let mut batches = std::pin::pin!(stored.try_chunks(RECORDS_PER_COMMIT));
    while let Some(records) = batches.next().await {
        let commit = Mutation::CommitDatafiles {
            volume,
            epoch: lease.epoch.get(),
            records: records.map_err(|failed| failed.1)?,
            head: None,
        };
        metad.mutate_within(commit, Duration::from_secs(60)).await?;
    }
    qsfs_volume::lease::release(&metad, &lease).await;
    Ok(())
}

/// Fills the volume, and pushes until a checkpoint has all its files.
fn fill(cluster: &mut ThreeLocations, files: u64, records: u64) -> Result<()> {
    let root = std::fs::File::open(cluster.path("mnt"))?;
    for _ in 0..Tree::operations_min(files) {
        root.set_modified(std::time::SystemTime::now())?;
    }
    drop(root);
    cluster.run("umount ~/mnt").ok();
    let backends = Backends::of(cluster);
    let first = backends.volume.head.datafile.0 + 100;
    let tree = Tree {
        files,
        datafiles: first..first + records,
    };
    backends
        .runtime
        .block_on(store_datafiles(cluster, &backends, &tree))?;
    tree.write(&StateDir::new(cluster.path("client")).names())?;
    cluster.run(&format!("{MOUNT} ~/client")).ok();
    wait_within(PATIENCE, "a checkpoint", || {
        cluster.shell("touch mnt");
        cluster.run("sync ~/mnt --timeout 30");
        holds(
            Backends::of(cluster).volume.head.recover_from.0 > first,
            "none",
        )
    });
    Ok(())
}

/// Gives the volume the journals of a busy day, in which a hundredth of its files is new.
fn add_journals(cluster: &mut ThreeLocations, files: u64) -> Result<()> {
    for number in 0..files / 100 {
        let dir = cluster.path(&format!("mnt/new {}", number / 1_000));
        if number % 1_000 == 0 {
            std::fs::create_dir(&dir)?;
        }
        std::fs::write(dir.join(format!("photo {number:010}.jpg")), [b'x'; 100])?;
    }
    cluster.run("sync ~/mnt").ok();
    Ok(())
}

/// Measures the starts of a writer and a follower that have their state directories, and ends with the writer's mount.
fn measure_restarts(cluster: &mut ThreeLocations) -> Result<()> {
    let writer = format!("{MOUNT} ~/client");
    let follower = "mount files ~/view --kit ~/files.kit -o ro --state-dir ~/follower";
    cluster.shell("mkdir view");
    measure(cluster, "a new mount", follower)?;
    cluster.run("umount ~/mnt").ok();
    measure(cluster, "a restart of the writer", &writer)?;
    cluster.shell("echo unpushed > mnt/unpushed && sync mnt/unpushed");
    wait_within(PATIENCE, "the follower", || {
        holds(cluster.path("view/unpushed").exists(), "it lacks the file")
    });
    cluster.run("umount ~/view").ok();
    measure(cluster, "a restart of a follower", follower)?;
    cluster.run("umount ~/view").ok();
    cluster.shell("rm -r follower");
    let state = cluster.path("client");
    for (pid, _) in all_naming(&state) {
        cluster.shell(&format!("kill -KILL {pid}"));
    }
    wait_within(PATIENCE, "the end of the writer", || {
        holds(all_naming(&state).is_empty(), "it runs")
    });
    unmount_lazily(&cluster.path("mnt"));
    measure(cluster, "a start of the writer after a kill", &writer)
}

/// Loses the contents of one file, and accepts that.
fn measure_accepted_loss(cluster: &mut ThreeLocations) -> Result<()> {
    cluster.run("sync ~/mnt --timeout 1800").ok();
    let backends = Backends::of(cluster);
    cluster.shell("head -c 100K /dev/urandom > mnt/lost");
    cluster.run("sync ~/mnt").ok();
    cluster.run("cache evict ~/mnt --all").ok();
    let metad = Context::load(&cluster.path("admin/cluster.toml"))?
        .client(ClientId::random(&mut os_rng()))?;
    let volume = &backends.volume;
    let listing = metad.list_records(volume.id, Some(Stream::Data), volume.head.datafile, 16);
    let record = backends.runtime.block_on(listing)?.pop();
    let record = record.context("no new datafile")?;
    for shard in 0..3 {
        for key in Stripe::of(&record)?.shard_keys(shard) {
            backends.delete(&record, key);
        }
    }
    let line = "fsck files --kit ~/files.kit --state-dir ~/client --accept-loss --apply";
    measure(cluster, "`qsfs fsck --accept-loss`", line)?;
    cluster.shell("! cat mnt/lost > /dev/null && rm mnt/lost");
    Ok(())
}

/// Causes a stored backup of the metadata, and prints its size before compression and parity.
fn store_backup(cluster: &mut ThreeLocations, what: &str, minutes: u32) -> Result<()> {
    cluster
        .run(&format!("volume set files --push-interval {minutes}m"))
        .ok();
    let changed_ms = qsfs_proto::clock::now_ms();
    wait_within(PATIENCE, "a stored backup", || {
        holds(
            cluster.status()["last_stored_backup_ms"].as_u64() > Some(changed_ms),
            "none",
        )
    });
    let parts = cluster.label().backups.pop().context("no backup")?.parts;
    println!(
        "| {what} | {} kB |",
        parts.iter().map(|part| part.plain_bytes).sum::<u64>() / 1000
    );
    Ok(())
}

fn main() -> Result<()> {
    let named = |word| std::env::args().any(|argument| argument == word);
    let fractions = [("--tenth", 10), ("--hundredth", 100)];
    let fraction = fractions.into_iter().find(|&(option, _)| named(option));
    let divisor = fraction.map_or(1, |(_, divisor)| divisor);
    let records = if named("--few-records") {
        100_000
    } else {
        1_000_000
    };
    let (files, records) = (30_000_000 / divisor, records / divisor);
    let program = measured_program(env!("CARGO_BIN_EXE_qsfs"));
    if named("going-back") {
        // With full datafiles, a fiftieth of the office is a terabyte.
        return going_back::run(&program, records / 50);
    }
    let checks = [
        "drill",
        "extract",
        "mirror",
        "accept-loss",
        "fsck",
        "recover",
    ];
    let is_wanted = |check| named(check) || !checks.into_iter().any(named);
    let mut cluster = ThreeLocations::start(&program);
    if named("seeded-mirror") {
        return seeded_mirror::run(&mut cluster, records);
    }
    fill(&mut cluster, files, records)?;
    println!("| {files} files, {records} records | result |\n| --- | ---: |");
    // A new leader begins with a full backup.
    cluster.run("metad transfer").ok();
    store_backup(&mut cluster, "a full stored backup", 14)?;
    cluster.shell("head -c 1M /dev/urandom > 'mnt/document 0000000002.pdf/new'");
    cluster.run("sync ~/mnt").ok();
    store_backup(&mut cluster, "the stored backup after one more push", 13)?;
    let metads = cluster
        .metads
        .iter()
        .map(|name| peak_mib(cluster.pid(name)));
    println!(
        "| highest memory of a metadata node | {} MiB |",
        metads.max().unwrap_or(0)
    );
    add_journals(&mut cluster, files)?;
    measure_restarts(&mut cluster)?;
    if is_wanted("accept-loss") {
        measure_accepted_loss(&mut cluster)?;
    }
    if named("drill") {
        measure(&cluster, "`qsfs drill`", "drill files --kit ~/files.kit")?;
    }
    cluster.run("umount ~/mnt").ok();
    cluster.shell("rm -r client");
    if named("extract") {
        let disks = cluster.agents.iter().map(|name| format!("--from ~/{name}"));
        let disks = disks.collect::<Vec<_>>().join(" ");
        let line = format!("extract --kit ~/files.kit {disks} --to ~/extracted");
        measure(&cluster, "`qsfs extract`", &line)?;
        let found = cluster.shell("find extracted -type f | wc -l && rm -r extracted");
        let found: u64 = found.trim().parse()?;
        ensure!(found > files, "only {found} files were extracted");
    }
    if named("mirror") {
        measure(&cluster, "a first `qsfs mirror`", "mirror files ~/usb")?;
        measure(
            &cluster,
            "`qsfs mirror --check`",
            "mirror files ~/usb --check",
        )?;
        cluster.shell("rm -r usb");
    }
    if is_wanted("fsck") {
        measure(&cluster, "`qsfs fsck`", "fsck files --kit ~/files.kit")?;
    }
    if !is_wanted("recover") {
        return Ok(());
    }
    cluster.cause(&Loss {
        metads: vec![0, 1, 2],
        ..Loss::default()
    });
    let (agent, node) = (cluster.agent_address(0), cluster.metad_options(0));
    let line = format!("recover --from-backends {agent} --kit ~/files.kit {node} --apply");
    measure(&cluster, "`qsfs recover --from-backends`", &line)?;
    cluster.serve_first_metad();
    ensure!(
        cluster.status()["volumes"][0]["datafiles"].as_u64() > Some(records),
        "records are missing"
    );
    Ok(())
}

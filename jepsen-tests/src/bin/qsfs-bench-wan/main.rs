//! Measures QSFS over emulated links, and prints a Markdown table. It needs root. See `qsfs_jepsen_tests::lab::bench`.

use anyhow::Context as _;
use clap::{Parser, ValueEnum as _};
use qsfs_jepsen_tests::internal::OverlayKind;
use qsfs_jepsen_tests::lab::bench::{BenchOptions, BenchRow, markdown, run};
use qsfs_jepsen_tests::lab::{AddressPlan, LinkProfile};
use qsfs_jepsen_tests::metad::sandbox;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Parser)]
#[command(args_override_self = true)]
struct Arguments {
    /// Profiles: metro, continental, home, far, or one with parameters, such as home,up=2,rtt=600,buffer=2000,loss=2.
    /// Rows: bare, push, read, small, tar, scattered, file, tree, sqlite, rebuild, fsck, idle, fsync, shared, leading,
    /// behind, listing, large, homes, disaster, admin, move [default: the four profiles; all rows but the last three]
    #[arg(value_name = "PROFILE|ROW")]
    words: Vec<String>,
    /// The `qsfs` to measure
    #[arg(long, value_name = "FILE")]
    program: PathBuf,
    /// Files are as large as the bare link carries in this time, up to 400 MB
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Size of the files instead
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..100_000))]
    megabytes: Option<u64>,
    /// Seconds after which a command fails its row
    #[arg(long, default_value_t = 900)]
    patience: u64,
    /// Numbers of mounts for the rows shared and leading
    #[arg(long, value_delimiter = ',', default_value = "2,8,32", value_parser = clap::value_parser!(u8).range(2..=32))]
    mounts: Vec<u8>,
    /// The hosts have IPv6 only
    #[arg(long)]
    ipv6: bool,
    /// The hosts are behind NAT, and use this overlay network of the manual
    #[arg(long, conflicts_with = "ipv6")]
    overlay: Option<OverlayKind>,
}

fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let mut names = Vec::new();
    let mut rows = Vec::new();
    for word in &arguments.words {
        match BenchRow::from_str(word, true) {
            Ok(row) => rows.push(row),
            Err(_) => names.push(word.as_str()),
        }
    }
    if names.is_empty() {
        names.extend(LinkProfile::NAMES);
    }
    if rows.is_empty() {
        let all = BenchRow::value_variants().iter();
        let on_request = [BenchRow::Disaster, BenchRow::Admin, BenchRow::Move];
        rows.extend(all.filter(|row| !on_request.contains(row)));
    }
    let profiles: Result<Vec<LinkProfile>, _> = names.iter().map(|name| name.parse()).collect();
    let profiles = profiles.context("a word is neither a row nor a profile; see --help")?;
    let options = BenchOptions {
        program: arguments.program.canonicalize().context("--program")?,
        plan: match arguments.ipv6 {
            true => AddressPlan::Ipv6,
            false => AddressPlan::Ipv4,
        },
        transfer_time: Duration::from_secs(arguments.seconds),
        file_bytes: arguments.megabytes.map(|megabytes| megabytes * 1_000_000),
        patience: Duration::from_secs(arguments.patience),
        mounts: arguments.mounts,
        overlay: arguments.overlay,
    };
    sandbox::move_inside()?;
    let mut columns = Vec::new();
    let mut has_all = true;
    for (name, profile) in names.into_iter().zip(&profiles) {
        eprintln!("{name}");
        let (figures, has_ended) = run(profile, &rows, &options);
        columns.push((name.to_owned(), figures));
        has_all &= has_ended;
    }
    print!("{}", markdown(&columns));
    anyhow::ensure!(has_all, "a row has failed; the reason is printed above");
    Ok(())
}

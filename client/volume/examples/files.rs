//! Stores and reads files of a volume without a mount, and so without FUSE or root.
//!
//! ```text
//! cargo run -p qsfs-volume --example files -- VOLUME KIT STATE_DIR put NAME < FILE
//! cargo run -p qsfs-volume --example files -- VOLUME KIT STATE_DIR get NAME > FILE
//! ```

use qsfs_fs::filesystem::{Caller, FsError};
use qsfs_fs::namespace::{Ino, Time};
use qsfs_volume::{Volume, VolumeOptions};
use std::io::{Read, Write};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const USAGE: &str = "usage: files VOLUME KIT STATE_DIR put|get NAME";
const PART_BYTES: usize = 1 << 20;

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    run(&arguments, std::io::stdin(), std::io::stdout()).await
}

pub(crate) async fn run(arguments: &[String], input: impl Read, output: impl Write) -> Result<()> {
    let [volume, kit, state_dir, action, name] = arguments else {
        return Err(USAGE.into());
    };
    let mut options = VolumeOptions::new(volume.parse()?, state_dir);
    options.kit = Some(kit.into());
    // A reader needs no lease, so it works while another machine writes.
    options.read_only = action != "put";
    let volume = Volume::open(options).await?;
    let outcome = match action.as_str() {
        "put" => put(&volume, name, input).await,
        "get" => get(&volume, name, output).await,
        _ => Err(USAGE.into()),
    };
    // Closing pushes all changes to the backends, and releases the lease.
    volume.close().await?;
    outcome
}

/// Creates a file in the root directory.
async fn put(volume: &Volume, name: &str, mut input: impl Read) -> Result<()> {
    let filesystem = volume.filesystem();
    let file = filesystem.create(Ino::ROOT, name.as_bytes(), 0o644, Caller::current())?;
    let mut offset = 0;
    loop {
        let mut part = Vec::new();
        let bytes = input
            .by_ref()
            .take(PART_BYTES as u64)
            .read_to_end(&mut part)?;
        if bytes == 0 {
            return Ok(filesystem.release(file.ino, Time::now())?);
        }
        volume.write_at(file.ino, offset, part.into()).await?;
        offset += bytes as u64;
    }
}

/// Reads a file of the root directory.
async fn get(volume: &Volume, name: &str, mut output: impl Write) -> Result<()> {
    let found = volume.filesystem().lookup(Ino::ROOT, name.as_bytes())?;
    let file = found.ok_or(FsError::NotFound)?;
    for offset in (0..file.size).step_by(PART_BYTES) {
        output.write_all(&volume.read_at(file.ino, offset, PART_BYTES).await?)?;
    }
    Ok(output.flush()?)
}

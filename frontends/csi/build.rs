//! Compiles `csi.proto`, and the same messages under their released names.

use std::error::Error;
use std::path::Path;

fn main() -> Result<(), Box<dyn Error>> {
    let out = std::env::var("OUT_DIR")?;
    let out = Path::new(&out);
    compile("csi.proto", ".csi.v1.NodeStageVolumeRequest", out)?;
    compile(
        "src/compat/released.proto",
        ".csi.v1.Stage",
        &out.join("released"),
    )
}

/// The message `with_kit` holds a recovery kit, so its `Debug` must not show its fields.
fn compile(file: &str, with_kit: &str, out: &Path) -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={file}");
    std::fs::create_dir_all(out)?;
    let files = protox::compile([file], ["."])?;
    Ok(tonic_prost_build::configure()
        .out_dir(out)
        .skip_debug([with_kit])
        .compile_fds(files)?)
}

//! Compiles `csi.proto`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=csi.proto");
    let files = protox::compile(["csi.proto"], ["."])?;
    // This request holds the recovery kit.
    Ok(tonic_prost_build::configure()
        .skip_debug([".csi.v1.Stage"])
        .compile_fds(files)?)
}

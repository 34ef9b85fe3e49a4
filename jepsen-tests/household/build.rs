//! Builds the library that gives simulated processes their virtual time. Cargo cannot depend on a shared library.

fn main() {
    let source = "src/kernel/preload.c";
    println!("cargo::rerun-if-changed={source}");
    let out = std::env::var("OUT_DIR").expect("cargo sets OUT_DIR");
    let mut compiler = cc::Build::new().get_compiler().to_command();
    compiler.args(["-O2", "-Werror", "-shared", "-fPIC", source, "-o"]);
    let status = compiler.arg(format!("{out}/preload.so")).status();
    assert!(
        status.is_ok_and(|status| status.success()),
        "cannot compile {source}"
    );
}

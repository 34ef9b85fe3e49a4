# Check formatting, scripts, dependencies, lints and docs
check:
    tools/lint

# Run the quick tier of the tests; ARGS select tests by name, and --slow selects the slow tier
test *ARGS:
    tools/test {{ARGS}}

alias nextest := test

# Look for known vulnerabilities in the dependencies; needs cargo-deny and the internet
audit:
    cargo deny check advisories

# Compare the public Rust API with that of the releases; --all also lists the accepted differences
check-api *ARGS:
    tools/check-api {{ARGS}}

# Upgrade running clusters of the last two releases under load, one process at a time; --help lists ARGS
test-upgrade *ARGS:
    cargo build && tools/test-upgrade target/debug/qsfs {{ARGS}}

# Run pjdfstest from the directory SUITE on a mount; needs root. With --shared, on a shared mount that does not lead
pjdfstest SUITE *ARGS:
    cargo build && tools/test-pjdfstest target/debug/qsfs {{SUITE}} {{ARGS}}

# Compare with a plain directory and, as root, MooseFS, and update docs/reference/benchmarks.md; --help lists ARGS. Without ARGS, bench-idle and bench-disks follow
bench *ARGS:
    -tools/bench-moosefs target/moosefs
    cargo bench -p qsfs --bench whole -- {{ARGS}} --moosefs "{{justfile_directory()}}/target/moosefs" --write "{{justfile_directory()}}/docs/reference/benchmarks.md"
    -[ -n "{{ARGS}}" ] || { just bench-idle && just bench-idle --shared && just bench-idle --homes; }
    -[ -n "{{ARGS}}" ] || just bench-disks

# Measure the wake-ups, traffic and disk requests of an idle cluster, in nine minutes; needs root; --help lists ARGS
bench-idle *ARGS:
    cargo build --release -p qsfs && tools/bench-idle target/release/qsfs {{ARGS}}

# Measure pushes, reads and repairs on modelled spinning disks, beside dd and MooseFS; needs root; --help lists ARGS
bench-disks *ARGS:
    -tools/bench-moosefs target/moosefs
    cargo build --release -p qsfs && cargo run -p qsfs-jepsen-tests --bin qsfs-bench-disks -- --program target/release/qsfs --moosefs target/moosefs {{ARGS}}

# Measure pushes, reads and repairs over emulated links, such as `just bench-wan home push`; needs root; --help lists ARGS
bench-wan *ARGS:
    -tools/bench-moosefs target/moosefs
    cargo build --release -p qsfs && QSFS_MOOSEFS="{{justfile_directory()}}/target/moosefs" cargo run -p qsfs-jepsen-tests --bin qsfs-bench-wan -- --program target/release/qsfs {{ARGS}}

# Compare the S3 gateway with SeaweedFS and Garage (on PATH, or installed with micromamba); --help lists ARGS
bench-s3 *ARGS:
    cargo build --release -p qsfs && set -f && tools/bench-s3 target/release/qsfs {{ARGS}}

# Measure how much space a volume takes, and how much compaction copies
bench-space *ARGS:
    cargo bench -p qsfs --bench space -- {{ARGS}}

# Measure a mount with 10 million files, and one with a million datafiles
bench-growth *ARGS:
    cargo bench -p qsfs --bench growth -- {{ARGS}}

# Measure the metadata nodes with five million records
bench-records *ARGS:
    cargo bench -p qsfs --bench records -- {{ARGS}}

# Measure `qsfs recover` and `qsfs fsck` on large volumes, and `qsfs extract` beside `cp -a`
bench-recovery *ARGS:
    cargo bench -p qsfs --bench recovery -- {{ARGS}}

# Measure backups, a new mount, fsck and a recovery with 30 million files and a million records; --tenth, --hundredth, drill, extract, mirror
bench-office *ARGS:
    cargo bench -p qsfs --bench office -- {{ARGS}}

# Start a local cluster and mount a volume at ./mnt, until Ctrl-C
demo:
    cargo run -- dev ./mnt

# Fuzz the 0-db, SECONDS per target
fuzz SECONDS="5" *TARGETS:
    tools/fuzz {{SECONDS}} {{TARGETS}}

# Test real metadata nodes under network partitions, kill -9, full disks and other faults; --help lists ARGS
jepsen *ARGS:
    cargo build && cargo run -p qsfs-jepsen-tests --bin qsfs-faults -- run {{ARGS}}

# Use a mounted volume as people and programs do, and compare everything with a model; --help lists ARGS
soak-volume *ARGS:
    cargo build && cargo run -p qsfs-jepsen-tests --bin qsfs-soak -- {{ARGS}}

# Switch homes off under a writer, and check what their disks give; needs root
soak-homes SECONDS="600" SEED="1":
    QSFS_HOMES_SECONDS={{SECONDS}} QSFS_HOMES_SEED={{SEED}} cargo test -p qsfs --test end_to_end homes::soak:: -- --nocapture --test-threads 1

# Let a cluster live through three years in compressed time, and print what it costs at each age
life PUSHES="100000":
    cargo build --release -p qsfs && cargo run --release -p qsfs-jepsen-tests --bin qsfs-soak -- --life {{PUSHES}}

# Make writers fail under load, check their standbys and print the times; needs root; --help lists ARGS
failover *ARGS:
    cargo build --release -p qsfs && cargo run -p qsfs-jepsen-tests --bin qsfs-failover -- --program target/release/qsfs {{ARGS}}

# Run three tests for longer than `just test` does, MINUTES each: a mounted volume, simulated metadata nodes, and real ones under faults
soak MINUTES="10":
    just soak-volume --seconds $(({{MINUTES}} * 60))
    QSFS_SIM_SECONDS=$(({{MINUTES}} * 60)) cargo test -p qsfs-jepsen-tests --test simulation fresh_seeds -- --ignored --nocapture
    just jepsen --seconds $(({{MINUTES}} * 60))

# Simulate a metadata cluster under faults from a seed, such as `just sim 7 --faults partition,crash --trace`
sim SEED="1" *ARGS:
    cargo run --quiet --package qsfs-jepsen-tests --bin qsfs-sim -- {{SEED}} {{ARGS}}

# Simulate a household that runs PROGRAM, such as `just household target/debug/qsfs --seed 7 --verbose`; needs root
household PROGRAM *ARGS:
    cargo run --quiet --package qsfs-household -- {{PROGRAM}} {{ARGS}}

# Build the program, the Debian package and the container image for amd64 and arm64; --help lists ARGS
dist *ARGS:
    packaging/build {{ARGS}}

# Run the gate of a release, and write the files to publish; --help lists ARGS
release *ARGS:
    tools/release {{ARGS}}

# Build the Debian package target/debian/qsfs.deb
deb:
    packaging/build-deb

# Test that package in a container image and on six machines with systemd; needs root. STEPS selects some
test-deb *STEPS:
    packaging/test/run {{STEPS}}

# Drain, switch off and upgrade three real kubelets under a writing pod; needs root. ARGS: --ipv6, --quick
test-kubernetes *ARGS:
    cargo build && packaging/test/kubernetes target/debug/qsfs {{ARGS}}

# Write the plain Kubernetes manifests from the Helm chart
manifests:
    helm template qsfs packaging/kubernetes/chart -n qsfs > packaging/kubernetes/qsfs.yaml

#!/usr/bin/env bash
# Builds `oncekey` for production into FILE: deploy/build.sh FILE
#
# Uses link-time and profile-guided optimisation: builds the program twice, with a short benchmark in between.
# It hands out about 1.3 times as many keys per second as with `cargo build --release`. Needs llvm-profdata:
# `rustup component add llvm-tools`.
set -euo pipefail
file=$(realpath "$1")
cd "$(dirname "$0")/.."

host=$(rustc -vV | sed -n 's/^host: //p')
profdata=$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata
if [ ! -x "$profdata" ]; then
  echo 'llvm-profdata is missing: run `rustup component add llvm-tools`' >&2
  exit 1
fi
profile=$(mktemp -d)
trap 'rm -rf "$profile"' EXIT
# Builds with other flags would only fill the usual folder.
export CARGO_TARGET_DIR=$profile/target
cargo build --release --locked -p oncekey-bench
bench=$CARGO_TARGET_DIR/release/oncekey-bench
export CARGO_PROFILE_RELEASE_LTO=fat CARGO_PROFILE_RELEASE_CODEGEN_UNITS=1

# With --target, the flags do not apply to build scripts.
build() {
  RUSTFLAGS=$1 cargo build --release --locked --target "$host" -p oncekey-cli --features otlp,sled
}
program=$CARGO_TARGET_DIR/$host/release/oncekey

build "-Cprofile-generate=$profile"
export ONCEKEY_BIN=$program LLVM_PROFILE_FILE=$profile/%p.profraw
"$bench" --local --runs 1 --stored 20000 --clients 1,64,256
# Profile TLS and tokens too: code that is missing from the profile is optimised for size.
"$bench" --local --runs 1 --stored 20000 --clients 64 --tls --tokens
"$profdata" merge --output "$profile/merged" "$profile"/*.profraw
build "-Cprofile-use=$profile/merged"
cp "$program" "$file"

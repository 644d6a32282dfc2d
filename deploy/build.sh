#!/usr/bin/env bash
# Builds the release's program `oncekey` into FILE: deploy/build.sh FILE
#
# Uses profile-guided optimisation: builds the program twice, with a short benchmark in between.
# Needs the llvm-profdata of the compiler's LLVM: `rustup component add llvm-tools`.
#
#   BENCH=…   an existing release build of `oncekey-bench`
#   GLIBC=…   the oldest glibc that the program must run with, such as 2.17; needs zig and
#             cargo-zigbuild
#   RIVALS=…  builds `oncekey-bench` instead, as the front of these stores, such as postgres,redis.
#             ONCEKEY_BIN must name a release build of `oncekey`.
set -euo pipefail
file=$(realpath "${1:?name the file to build}")
[ -z "${RIVALS:-}" ] || ONCEKEY_BIN=$(realpath -e "${ONCEKEY_BIN:?name a release build of oncekey}")
cd "$(dirname "$0")/.."

host=$(rustc --print host-tuple)
PATH=$(rustc --print sysroot)/lib/rustlib/$host/bin:$PATH
llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
if [[ $(llvm-profdata merge --version 2>&1) != *"version $llvm."* ]]; then
  echo "llvm-profdata of LLVM $llvm is missing: run \`rustup component add llvm-tools\`" >&2
  exit 1
fi

profile=$(mktemp -d)
trap 'rm -rf "$profile"' EXIT
if [ -n "${RIVALS:-}" ]; then
  package=(-p oncekey-bench --features "jemalloc,rivals")
  program=$profile/target/$host/release/oncekey-bench
  bench=("$program" --rivals "$RIVALS")
else
  package=(-p oncekey-cli --features full)
  program=$profile/target/$host/release/oncekey
  [ -n "${BENCH:-}" ] || cargo build --release --locked -p oncekey-bench
  bench=("${BENCH:-${CARGO_TARGET_DIR:-target}/release/oncekey-bench}")
  export ONCEKEY_BIN=$program
fi

# These two slow down every rebuild and gain little, so other release builds go without them.
export CARGO_PROFILE_RELEASE_LTO=fat CARGO_PROFILE_RELEASE_CODEGEN_UNITS=1
# Asked to strip debug information, zig also strips the function names that backtraces show.
[ -z "${GLIBC:-}" ] || export CARGO_PROFILE_RELEASE_STRIP=false
# RUSTFLAGS replaces the flags of .cargo/config.toml.
backend=
[[ $host != x86_64-*-linux-* ]] || backend='--cfg=curve25519_dalek_backend="avx512"'
# build RUSTFLAGS
# With --target, the flags do not apply to build scripts. Builds with other flags would only fill
# the usual folder.
build() {
  RUSTFLAGS="$1 $backend" cargo "${GLIBC:+zig}build" --release --locked --target "$host${GLIBC:+.$GLIBC}" \
    --target-dir "$profile/target" "${package[@]}"
}

# A profile finds functions by their symbols, which differ between `build` and `zigbuild`. So both
# builds use the same command. But zig cannot link the instrumented program, which only has to run
# here.
build "-Cprofile-generate=$profile${GLIBC:+ -Clinker=cc}"
export LLVM_PROFILE_FILE=$profile/%p.profraw
# Code that is missing from the profile is optimised for size. So the runs include flushes and an
# import.
"${bench[@]}" --runs 2 --duration-ms 2000 --data-mb 100 --workloads steady-state,fixed-rate --import 100
"${bench[@]}" --runs 2 --duration-ms 2000 --data-mb 30 --workloads steady-state,new-connections --profile library
llvm-profdata merge --output "$profile/merged" "$profile"/*.profraw
build "-Cprofile-use=$profile/merged"

# The compiler silently ignores a profile that has other symbols. The pattern skips the underscore
# that macOS prepends.
nm "$program" | grep -o '_[RZ][^ ]*14oncekey_server[^ ]*' > "$profile/symbols"
if ! llvm-profdata show --all-functions "$profile/merged" | grep -F -f "$profile/symbols" > /dev/null; then
  echo "the profile has no function of the program: the two builds must differ only in RUSTFLAGS" >&2
  exit 1
fi
cp "$program" "$file"

#!/usr/bin/env bash
# Three nodes on this machine with many users, each with one device: how much disk, memory and CPU they take, how
# long a restore, a backup, an export and a restart take, and how fast devices upload. With X3DH=1, the devices have
# no KEM prekeys, which are most of the data. USED_KEYS gives each so many used keys. It needs GNU time.
#
#   cargo build --release -p oncekey-cli -p oncekey-bench --features jemalloc && cluster/sizing.sh 1000000
#   X3DH=1 cluster/sizing.sh 5000000
#   USED_KEYS=2500 cluster/sizing.sh 40000
set -euo pipefail
cd "$(dirname "$0")/.."
users=$1 program=$(realpath "${ONCEKEY:-target/release/oncekey}")
dir=$(mktemp -d "${TMPDIR:-/var/tmp}/oncekey-sizing.XXXXXX")
nodes=()
trap 'kill "${nodes[@]}" 2> /dev/null || true; wait; rm -rf "$dir"' EXIT
node() {
  "$program" serve --set "node.id=$1" --set "node.data_dir=$dir/$1" --set "listen.public=127.0.0.1:1384$1" \
    --set "listen.admin=127.0.0.1:1385$1" --set "listen.peer=127.0.0.1:1386$1" --set auth.mode=open \
    --set cluster.starts_from=backup --set log.filter=warn,openraft=off &
  nodes[$1]=$!
}
ready() { until curl --silent --fail --output /dev/null "http://127.0.0.1:1385$1/readyz"; do sleep 0.1; done; }
timed() { local from; from=$(date +%s%N); "${@:2}" > /dev/null; echo "$1: $((($(date +%s%N) - from) / 1000000)) ms"; }
measured() { /usr/bin/time --format "$1: %e s; the command took %U + %S s of CPU and %M kB" "${@:2}" > /dev/null; }
cpu() { echo "the nodes have taken $(ps -o cputimes= -p "${nodes[*]}" | xargs) s of CPU"; }
size() { du --summarize --block-size M "$1" | cut --fields 1; }

# The key that the test signs with.
echo '{"kty":"OKP","crv":"Ed25519","d":"AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE"}' > "$dir/operator.jwk"
PLACE=$dir/backup USERS=$users cargo test --release --package oncekey-admin --lib -- \
  --ignored --exact backup::verify::tests::many_users > /dev/null
echo "$users users: $(size "$dir/backup") of backup"
for id in 1 2 3; do node $id; done
admin=http://127.0.0.1:13851,http://127.0.0.1:13852,http://127.0.0.1:13853
until "$program" cluster --admin http://127.0.0.1:13851 init --peer 127.0.0.1:13862 --peer 127.0.0.1:13863 \
  > /dev/null 2>&1; do sleep 0.1; done
measured restore "$program" restore --yes --from "$dir/backup" --admin "$admin" --key "$dir/operator.jwk"
for id in 1 2 3; do ready $id; done
for id in 1 2 3; do
  echo "node $id: $(size "$dir/$id/state") of state, $(size "$dir/$id/log") of log," \
    "$(awk '/VmHWM/ { print int($2 / 1024) "M" }' "/proc/${nodes[$id]}/status") of memory at most," \
    "$(ps -o cputimes= -p "${nodes[$id]}") s of CPU since it started"
done
measured backup "$program" backup --to "$dir/again" --admin "$admin" --key "$dir/operator.jwk"
echo "$(size "$dir/again") in $(find "$dir/again" -name '*.backup' | wc --lines) files; $(cpu)"
measured export "$program" export --from "$dir/again" --key "$dir/operator.jwk"
rm -r "$dir/again"
kill -9 "${nodes[3]}"
wait "${nodes[3]}" 2> /dev/null || true
node 3
timed restart ready 3
"$program-bench" --endpoints http://127.0.0.1:13841,http://127.0.0.1:13842,http://127.0.0.1:13843 \
  --data-mb "${DATA_MB:-100}" --profile backend --workloads steady-state --runs 1

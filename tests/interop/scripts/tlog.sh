#!/usr/bin/env bash
# Tests the transparency log with C2SP tools of others: a witness cosigns it, and readers verify it.
# Then the node loses its data and signs a shorter log and a fork, which the witness and the readers
# must refuse.
#
#   tests/interop/scripts/tlog.sh
#
# Needs the program (ONCEKEY=…, else target/debug/oncekey), and aics-witness, aics-tlog and
# tlog-tiles on the path.
set -euo pipefail
cd "$(dirname "$0")/../../.."
program=$(realpath "${ONCEKEY:-${CARGO_TARGET_DIR:-target}/debug/oncekey}")

folder=$(mktemp -d)
node= witness=
trap 'kill $node $witness || true; wait; rm -rf "$folder"' EXIT
cd "$folder"
read -r public admin peer witness_port other_port < <(python3 -c 'import socket
held = [socket.create_server(("127.0.0.1", 0)) for _ in range(5)]
print(*(socket.getsockname()[1] for socket in held))')
url=http://127.0.0.1:$public/v1/tlog/0

export AICS_WITNESS_CONFIG=witness.json ONCEKEY_PASSPHRASE='for development only'
witness_key=$(aics-witness init --name witness.example | grep -o 'witness.example+.*')
python3 -c 'import os; print(os.urandom(32).hex())' > tlog.key
printf 'witness w %s http://127.0.0.1:%s\nquorum w\n' "$witness_key" "$witness_port" > witnesses
cat > without.toml <<TOML
[node]
id = 1
data_dir = "data"
[listen]
public = "127.0.0.1:$public"
admin = "127.0.0.1:$admin"
peer = "127.0.0.1:$peer"
[cluster]
[auth]
mode = "open"
[log]
filter = "warn"
TOML
cat without.toml - > node.toml <<TOML
[tlog]
name = "keys.example"
key_file = "tlog.key"
policy_file = "witnesses"
publish_interval_ms = 100
TOML
log_key=$("$program" config tlog node.toml | grep ^log | cut -d ' ' -f 2)
aics-witness add-log --origin keys.example/0 --vkey "$log_key"
aics-witness serve --listen "127.0.0.1:$witness_port" --log-level ERROR &
witness=$!

# until WHAT COMMAND…: waits at most a minute for it to succeed.
until_() {
  for _ in $(seq 600); do "${@:2}" > printed 2>&1 && return; sleep 0.1; done
  echo "gave up waiting for $1:" >&2
  cat printed log >&2
  return 1
}
# start CONFIG: on an empty disk, it forms a cluster.
start() {
  "$program" serve --config "$1" 2>> log &
  node=$!
  until_ 'the node' "$program" health --config node.toml --live
  test -e formed || "$program" cluster --admin "http://127.0.0.1:$admin" init > formed
  until_ 'the cluster' "$program" health --config node.toml
}
# has N: whether the published log has N entries.
has() { [ "$(size)" = "$1" ]; }
size() {
  python3 -c 'import sys, urllib.request
print(urllib.request.urlopen(sys.argv[1]).read().decode().splitlines()[1])' "$url/checkpoint" 2> error || true
}
# join USER…: each publishes a first device list.
join() {
  for user in "$@"; do
    "$program" device --home "$user" new --user "$user" --endpoints "http://127.0.0.1:$public" > printed
    "$program" device --home "$user" sync > printed
  done
}
verify() {
  aics-tlog "$@" --tiles "$url" --log-key "$log_key" --witness-key "$witness_key" --quorum 1 --max-age 60
}

# refuses WHAT COMMAND…: fails if it accepts it.
refuses() {
  if "${@:2}" > printed 2>&1; then echo "a reader accepted $1" >&2; cat printed >&2; exit 1; fi
}

stop() { kill "$node"; wait "$node" || true; }
wipe() { stop; rm -rf data formed alice bob carol dave eve mallory; }

start node.toml
join alice bob
until_ 'two entries' has 2
verify verify-checkpoint --save-checkpoint two
join carol dave eve
until_ 'five entries' has 5
verify verify-consistency --old-checkpoint two --save-checkpoint five
refuses 'a shorter log' verify verify-consistency --old-checkpoint five --checkpoint two
for index in 0 4; do tlog-tiles get-leaf --check "$url" "$index" > leaf; test -s leaf; done

wipe
start node.toml
join mallory
until_ 'the witness to refuse a shorter log' grep -q 'it has seen a longer log, with 5 entries' log
wipe
start without.toml
join mallory alice bob carol dave eve
stop
start node.toml
until_ 'the witness to refuse a fork' grep -q 'it responded with 422' log
has '' || { echo 'a fork was published' >&2; exit 1; }
aics-witness evidence > evidence
grep -q keys.example/0 evidence

# A new witness does not know the old log. Readers do.
stop
mkdir other && cd other
witness_key=$(aics-witness init --name other.example | grep -o 'other.example+.*')
aics-witness add-log --origin keys.example/0 --vkey "$log_key"
kill "$witness"
aics-witness serve --listen "127.0.0.1:$other_port" --log-level ERROR &
witness=$!
cd ..
printf 'witness w %s http://127.0.0.1:%s\nquorum w\n' "$witness_key" "$other_port" > witnesses
start node.toml
until_ 'six entries' has 6
verify verify-checkpoint
refuses 'a fork' verify verify-consistency --old-checkpoint two
echo 'the witness and the readers refused a shorter log and a fork'

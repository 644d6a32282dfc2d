# Starts a node for the script that sources this file, from the root of the repository. The program
# is $ONCEKEY, or else target/debug/oncekey. The node and its $folder go when the script ends.
program=$(realpath "${ONCEKEY:-${CARGO_TARGET_DIR:-target}/debug/oncekey}")

folder=$(mktemp -d)
node=
stop() { if [ -n "$node" ]; then kill "$node"; wait "$node" || true; fi; node=; }
trap 'stop; rm -rf "$folder"' EXIT

ports() {
  python3 -c 'import socket
held = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
print(*(socket.getsockname()[1] for socket in held))'
}
# start NAME AUTH: a node with this section of its configuration.
start() {
  config=$folder/$1.toml
  read -r public admin peer < <(ports)
  cat > "$config" <<TOML
[node]
id = 1
data_dir = "$folder/$1"
[listen]
public = "127.0.0.1:$public"
admin = "127.0.0.1:$admin"
peer = "127.0.0.1:$peer"
[auth]
$2
[log]
filter = "error"
TOML
  "$program" serve --config "$config" &
  node=$!
  until "$program" health --config "$config" --live 2> "$folder/health"; do sleep 0.1; done
  "$program" cluster --admin "http://127.0.0.1:$admin" init > "$folder/printed"
  well
}
# Waits until the node is well: one that has just formed its cluster may be so, then not, for a
# moment.
well() {
  for _ in $(seq 600); do
    "$program" health --config "$config" "$@" 2> "$folder/health" && return
    sleep 0.1
  done
  cat "$folder/health"
  return 1
}

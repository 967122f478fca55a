# The functions that the script of each page begins with. shell.py limits the time of every wait here.
set -eE -o pipefail
trap 'echo "failed: $BASH_COMMAND" >&2' ERR
export MAINSTEM_CONFIG=$PWD/mainstem.toml

# eventually PATTERN COMMAND...: repeats the command until its output matches.
eventually() {
  local pattern=$1
  shift
  until grep -Eq "$pattern" <<<"$("$@" 2>&1 || true)"; do sleep 0.2; done
}

# follow PATTERN COMMAND...: runs a command that never ends until its output matches, as a reader does with Ctrl-C.
follow() {
  local pattern=$1 output
  shift
  output=$(mktemp -p .)
  "$@" >"$output" 2>&1 &
  await "$pattern" "$output" $!
  kill $!
  cat "$output"
}

# await PATTERN FILE PID: waits until the file matches, and fails if the process ends before that.
await() {
  until grep -Eq "$1" "$2"; do
    kill -0 "$3" || { cat "$2" >&2; return 1; }
    sleep 0.1
  done
}

# start ARGUMENT...: starts a node in the background, and waits until it is ready.
start() {
  local log
  log=$(mktemp -p . node-XXXX.log)
  mainstem serve "$@" >"$log" 2>&1 &
  await 'is ready' "$log" $!
}

# serve ARGUMENT...: replaces the node of the reader's first shell.
serve() {
  if [ -n "${node-}" ]; then
    kill "$node"
    wait "$node"
  fi
  start "$@"
  node=$!
}

# init DIRECTORY: `mainstem init`, with free ports in the configuration.
init() {
  mainstem init "$1"
  sed -i -f "$1.sed" "$1/mainstem.toml"
}

# secure ARGUMENT...: replaces the node by that of the security quick start.
secure() {
  init node
  export MAINSTEM_CONFIG=$PWD/node/mainstem.toml
  serve "$@"
}

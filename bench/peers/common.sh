# Shared by the peers' scripts; sourced, not run.
source "$(dirname "${BASH_SOURCE[0]}")/../../scripts/common.sh"
peers=$cache/peers

die() { say "$*" && exit 1; }

# Held until the script exits. Not the lock of the whole cache, which would block builds meanwhile.
lock_peers() {
  mkdir -p "$peers"
  exec 9>"$peers/.lock"
  flock 9
}

# runs DIR: whether DIR/pid is a live process whose command line names DIR. A reused id is not.
runs() { [ -f "$1/pid" ] && grep -qsaF "$1/" "/proc/$(cat "$1/pid")/cmdline"; }

# launch DIR PORT COMMAND...: starts it in the background, and waits until the port accepts connections.
launch() {
  local dir=$1 port=$2 pid
  shift 2
  ! runs "$dir" || die "a broker is already running in $dir"
  "$@" </dev/null >>"$dir/broker.log" 2>&1 9>&- &
  pid=$!
  echo "$pid" >"$dir/pid"
  until (: <>"/dev/tcp/127.0.0.1/$port") 2>/dev/null; do
    kill -0 "$pid" 2>/dev/null || { tail -n 20 "$dir/broker.log" >&2; die "the broker exited at start"; }
    sleep 0.05
  done
}

# SIGTERM, and SIGKILL after 30 s.
stop() {
  local dir tenths
  dir=$(cd "$1" && pwd)
  ! runs "$dir" || kill "$(cat "$dir/pid")"
  for ((tenths = 0; tenths < 300; tenths++)); do
    runs "$dir" || break
    sleep 0.1
  done
  ! runs "$dir" || kill -9 "$(cat "$dir/pid")"
  rm -f "$dir/pid"
}

dispatch() {
  case ${1:-}:$# in
    fetch:1 | stop:2) "$@" ;;
    start:[12]) die "usage: $0 start DIR PORT [SETTING...]" ;;
    start:*) "$@" ;;
    *) die "usage: $0 fetch | start DIR PORT [SETTING...] | stop DIR" ;;
  esac
}

# Shared by the build scripts; sourced, not run.

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/mainstem

say() { printf 'mainstem: %s\n' "$*" >&2; }

# The version that librocksdb-sys bundles. The bindings come from its headers, so a library must match.
rocksdb_version() { sed -n '/^name = "librocksdb-sys"$/{n;s/.*+\(.*\)"/\1/p}' "$root/Cargo.lock"; }

# Prints the commit for `mainstem --version`, with `-dirty` if tracked files have changed, or nothing without git.
# A copy of the sources inside another repository must not get that repository's commit.
source_commit() {
  [ ! -e "$root/.git" ] || git -C "$root" describe --always --dirty --abbrev=12 --exclude '*' 2>/dev/null || true
}

# Holds a lock until the script exits, so that two builds do not install into one directory. Run other
# programs with `9>&-`: a daemon that they leave behind would keep the lock.
lock_cache() {
  mkdir -p "$cache"
  exec 9>"$cache/.lock"
  flock -n 9 || { say "waiting for another build to finish installing in $cache"; flock 9; }
}

# conda_install PREFIX NAME=VERSION: installs a conda-forge package with micromamba, mamba or conda.
# Fails if none of them is on the path or the package cannot be installed.
conda_install() {
  local prefix=$1 package=$2 program
  for program in micromamba mamba conda; do
    command -v "$program" >/dev/null || continue
    say "installing conda-forge's $package in $prefix"
    rm -rf "$prefix"
    "$program" create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge \
      "$package" >&2 9>&- && return
    say "$program could not install $package"
    rm -rf "$prefix"
  done
  return 1
}

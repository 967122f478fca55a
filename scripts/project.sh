# The project's version and address, from [workspace.package] in Cargo.toml. The packaging scripts source this file.

source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

fail() { say "$*"; exit 1; }

# Prints the string value of a key, or nothing if the key is unset.
workspace_setting() {
  sed -nE "/^\[workspace\.package\]/,/^\[/s/^$1 *= *[\"']([^\"']*).*/\1/p" "$root/Cargo.toml"
}

version=$(workspace_setting version)
repository=$(workspace_setting repository)
repository=${repository%/}
repository=${repository%.git}

# manual_url PREFIX: prints the address of docs/. Without a repository, that is the copy installed under PREFIX.
manual_url() {
  if [ -z "$repository" ]; then
    echo "file://$1/share/doc/mainstem/docs"
  elif [[ $version == *-dev ]]; then
    echo "$repository/blob/main/docs"
  else
    # A release links to its own tag, because pages move on the main branch.
    echo "$repository/blob/v$version/docs"
  fi
}

# link_manual PREFIX FILE...: points copies of the files in deploy/, which name the .deb's manual, at manual_url.
link_manual() {
  sed -i "s|file:///usr/share/doc/mainstem/docs|$(manual_url "$1")|" "${@:2}"
}

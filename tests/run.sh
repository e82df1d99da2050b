#!/bin/sh
# Runs the default tests, after installing Redis unless Redis or Valkey is present. Arguments are passed to `cargo test`.
set -eu
CDPATH='' cd "$(dirname "$0")/.."

has() {
  command -v "$1" >/dev/null
}

has_program() {
  has "redis-$1" || has "valkey-$1"
}

fail() {
  echo "$0: $1" >&2
  exit 1
}

as_root() {
  if [ "$(id -u)" = 0 ]; then
    "$@"
  elif has sudo; then
    sudo "$@"
  else
    fail "installing Redis needs root, and sudo is missing. Ask an administrator to install it"
  fi
}

install_redis() {
  # Homebrew comes first, because it does not need root. It refuses to run as root, though.
  if has brew && [ "$(id -u)" != 0 ]; then
    echo "Redis is missing. Installing it with Homebrew."
    brew install redis
  elif has apt-get; then
    echo "Redis is missing. Installing it with apt-get, which also starts a service that the tests do not use."
    # One broken third-party repository is enough to fail the update.
    as_root apt-get update || true
    as_root apt-get install -y redis-server
  elif has dnf; then
    echo "Redis is missing. Installing it with dnf."
    # Fedora and RHEL 10 have replaced Redis with Valkey. Older systems only have a package named redis.
    as_root dnf install -y valkey || as_root dnf install -y redis
  else
    fail "Redis is missing, and apt-get, dnf or Homebrew cannot install it. Put Redis or Valkey on the PATH"
  fi
}

has cargo || fail "cargo is not on the PATH. Install Rust first"
if ! has_program server || ! has_program cli; then
  install_redis
fi
exec cargo test --features tls --no-fail-fast "$@"

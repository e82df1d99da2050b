#!/usr/bin/env bash
# Prints the lines of unoptimised LLVM IR in the library and in three programs that use it: the README's two, and
# `whole_api.rs`. Unlike build times, these figures only depend on the source, the dependencies and the compiler.
#
# It uses the release profile, in which a user's crate cannot reuse the library's async functions and generics.
# The IR is left in `target/build-cost/*.ll`, where you can look for the functions that have grown.
set -euo pipefail
cd "$(dirname "$0")/../.."
app=$(realpath -m "${CARGO_TARGET_DIR:-target}/build-cost")
mkdir -p "$app/src/bin"
rm -f "$app"/*.ll

readme_program() {
  awk -v wanted="$1" '/^```rust/ { on = ++n == wanted; next } /^```/ { on = 0 } on' README.md
}
readme_program 1 >"$app/src/bin/user_blocking.rs"
readme_program 2 >"$app/src/bin/user_async.rs"
cp benches/build_cost/whole_api.rs "$app/src/bin/user_whole_api.rs"
cp Cargo.lock "$app"
cat >"$app/Cargo.toml" <<END
[package]
name = "app"
edition = "2024"
[workspace]
[dependencies]
redlease = { path = "$PWD" }
tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
END

# To save time, our crates are built as libraries that only emit metadata and IR.
cat >"$app/rustc" <<'END'
#!/usr/bin/env bash
case ${CARGO_CRATE_NAME:-} in redlease | user_*) ;; *) exec "$@" ;; esac
arguments=()
for argument; do
  case $argument in
    --emit=*) argument=--emit=dep-info,metadata,llvm-ir=${0%/*}/$CARGO_CRATE_NAME.ll ;;
    redlease=*.rlib) argument=${argument%.rlib}.rmeta ;;
    bin) argument=lib ;;
  esac
  arguments+=("$argument")
done
exec "${arguments[@]}" -Ccodegen-units=1 -Cno-prepopulate-passes -Cpasses=name-anon-globals
END
chmod +x "$app/rustc"
cd "$app"
sed -i -E 's/^(async )?fn main/#[inline(never)] pub &/' src/bin/*.rs

export CARGO_TARGET_DIR=$app/target
cargo clean --release --quiet -p redlease
RUSTC_WRAPPER=$app/rustc cargo build --release --quiet
for crate in redlease user_async user_blocking user_whole_api; do
  awk -v crate=$crate '/^define/ { on = 1 } /^}/ { on = 0 } on && /^  [^ ]/ { n++ } END { print crate, n + 0 }' $crate.ll
done

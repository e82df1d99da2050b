//! Libraries that replace functions of the C library in a child process, through `LD_PRELOAD`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The code for a [`shared_library`] that makes each lookup of `localhost` take 5 s, as glibc does
/// if the first name server is down.
pub const SLOW_LOCALHOST: &str = r#"
    #define _GNU_SOURCE
    #include <dlfcn.h>
    #include <string.h>
    #include <unistd.h>
    int getaddrinfo(const char *host, const char *port, const void *hints, void **found) {
        __typeof__(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
        if (host && !strcmp(host, "localhost")) sleep(5);
        return real(host, port, hints, found);
    }"#;

/// Compiles C code into a shared library in `folder`, and returns its path.
pub fn shared_library(folder: &Path, code: &str) -> PathBuf {
    let (source, library) = (folder.join("preload.c"), folder.join("preload.so"));
    fs::write(&source, code).expect("the folder should be writable");
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-o"]);
    let status = compiler.arg(&library).arg(&source).status();
    let status = status.expect("the C compiler `cc` should be installed");
    assert!(status.success());
    library
}

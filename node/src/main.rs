//! The `forebay` command.

use std::process::ExitCode;

use clap::Parser;

/// mimalloc, because small allocations from many threads dominate, and the system allocator retains freed memory per
/// thread.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // With transparent huge pages, per-thread heaps cost an idle node 25 MiB, and large allocations are no faster. The
    // call fails harmlessly on a kernel without them.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    forebay_node::cli::main(forebay_node::cli::Command::parse())
}

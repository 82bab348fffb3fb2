//! The `forebay` command.

use std::process::ExitCode;

/// mimalloc, because small allocations from many threads dominate, and the system allocator retains freed memory per
/// thread. `.cargo/config.toml` configures it.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // With transparent huge pages, per-thread heaps cost an idle node 25 MiB, and large allocations are no faster. The
    // call fails harmlessly on a kernel without them.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    forebay_node::cli::run(forebay_node::cli::parse())
}

#[cfg(test)]
mod tests {
    /// A cache evicts most small files and keeps a few hot ones, and the next files have another size.
    #[test]
    fn memory_between_remaining_buffers_serves_other_sizes() {
        let resident_mib = || {
            let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
            (statm.split(' ').nth(1).unwrap().parse::<usize>().unwrap() * rustix::param::page_size()) >> 20
        };
        let mut buffers = std::hint::black_box(vec![vec![1_u8; 250 << 10]; 512]);
        let before = resident_mib();
        buffers = buffers.into_iter().step_by(8).collect();
        buffers.extend(std::hint::black_box(vec![vec![1; 310 << 10]; 320]));
        let after = resident_mib();
        assert!(after < before + 50, "{before} MiB, then {after} MiB for less data");
    }
}

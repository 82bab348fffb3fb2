//! The commands' output. Where the standard macros panic, these end the command: quietly if its reader has gone.

use std::io::{ErrorKind, Write};

/// The status of a process that SIGPIPE has ended.
const CLOSED_PIPE: i32 = 128 + libc::SIGPIPE;

pub fn write(mut stream: impl Write, text: std::fmt::Arguments<'_>) {
    match stream.write_fmt(text) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::BrokenPipe => std::process::exit(CLOSED_PIPE),
        Err(error) => {
            let _ = writeln!(std::io::stderr(), "forebay: cannot write the output: {error}");
            std::process::exit(1)
        }
    }
}

macro_rules! print {
    ($($text:tt)*) => { $crate::output::write(std::io::stdout(), format_args!($($text)*)) };
}

macro_rules! println {
    () => { print!("\n") };
    ($($text:tt)*) => { print!("{}\n", format_args!($($text)*)) };
}

macro_rules! eprintln {
    ($($text:tt)*) => { $crate::output::write(std::io::stderr(), format_args!("{}\n", format_args!($($text)*))) };
}

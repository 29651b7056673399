//! Standard output for commands that acknowledge the messages that they print.

use std::fs::File;
use std::io::{self, Stdout, Write};
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileExt as _;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;

/// Returns standard output if it is a regular file.
pub(crate) fn stdout_file() -> Option<File> {
    let file = File::from(io::stdout().as_fd().try_clone_to_owned().ok()?);
    file.metadata().ok()?.is_file().then_some(file)
}

/// Ends the last line of the file on standard output, if a full disk or a crash has left it incomplete. The next message would
/// otherwise continue that line.
pub(crate) fn end_last_line(mut file: &File) -> io::Result<()> {
    let Some(last) = file.metadata()?.len().checked_sub(1) else { return Ok(()) };
    let mut byte = [0];
    // Standard output is open only for writing.
    File::open("/proc/self/fd/1")?.read_exact_at(&mut byte, last)?;
    if byte == *b"\n" { Ok(()) } else { file.write_all(b"\n") }
}

/// A pipe on standard output whose `flush` returns only after the reader has read everything.
///
/// A pipe normally buffers 64 KiB, so `trunkline consume | head -n 2` would acknowledge hundreds of messages that the
/// reader never sees. A pipe with the minimum capacity of one page is writable only when it is empty, so `poll` can
/// wait for that.
#[derive(Debug)]
pub(crate) struct SynchronousPipe(Stdout);

impl SynchronousPipe {
    /// Returns `None` if standard output is not a pipe, or if its capacity cannot be changed.
    pub(crate) fn stdout() -> Option<Self> {
        #[cfg(target_os = "linux")]
        if rustix::pipe::fcntl_setpipe_size(io::stdout(), 1).is_ok() {
            return Some(Self(io::stdout()));
        }
        None
    }
}

impl Write for SynchronousPipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    /// Fails with `BrokenPipe` if the reader closes the pipe before it has read everything.
    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()?;
        let mut pipe = [PollFd::new(&self.0, PollFlags::OUT)];
        retry_on_intr(|| poll(&mut pipe, None))?;
        if pipe[0].revents().contains(PollFlags::OUT) {
            Ok(())
        } else {
            Err(io::ErrorKind::BrokenPipe.into())
        }
    }
}

//! [`LineOutput`], a non-blocking writer for stdout and stderr.
//!
//! If the reader has died or stalled, or the disk is full, the line is dropped and the node keeps running.

use std::{
    fs::{File, OpenOptions},
    io::{self, Write},
    os::{
        fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd},
        unix::{
            fs::{FileTypeExt, OpenOptionsExt},
            net::UnixStream,
        },
    },
    time::Duration,
};

use parking_lot::Mutex;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::OFlags,
};

/// The write timeout when output goes to a socket, such as systemd's journal. Unlike a pipe, a socket cannot be
/// reopened in non-blocking mode.
const SOCKET_WAIT_MAX: Duration = Duration::from_millis(1);

/// How many bytes a pipe that reports room takes without blocking: `PIPE_BUF`.
const POLLED_WRITE_LEN_MAX: usize = if cfg!(target_os = "linux") { 4096 } else { 512 };

/// A best-effort line writer that drops output instead of blocking or failing.
pub(crate) struct LineOutput(Mutex<LineSink>);

struct LineSink {
    writer: Box<dyn Write + Send>,
    /// Whether the last line was only partly written.
    is_truncated: bool,
}

impl LineOutput {
    pub(crate) fn stdout() -> Self {
        Self::from_fd(io::stdout().as_fd())
    }

    pub(crate) fn stderr() -> Self {
        Self::from_fd(io::stderr().as_fd())
    }

    fn from_fd(fd: BorrowedFd<'_>) -> Self {
        // Discard the output if the descriptor is unusable.
        let writer = open_nonblocking(fd).unwrap_or_else(|_| Box::new(io::sink()));
        Self(Mutex::new(LineSink { writer, is_truncated: false }))
    }

    /// Writes as much of `lines` as possible without blocking, and drops the rest.
    pub(crate) fn write_lines(&self, lines: &[u8]) {
        let mut output = self.0.lock();
        if output.is_truncated {
            // Terminate the truncated line so that the next one does not look like its continuation.
            if output.try_write(b"\n") == 0 {
                return;
            }
            output.is_truncated = false;
        }
        let written = output.try_write(lines);
        output.is_truncated = (1..lines.len()).contains(&written);
    }
}

impl LineSink {
    /// Writes without blocking and returns the number of bytes written.
    fn try_write(&mut self, bytes: &[u8]) -> usize {
        let mut written = 0;
        while written < bytes.len() {
            match self.writer.write(&bytes[written..]) {
                Ok(len @ 1..) => written += len,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // The disk is full, or the reader has exited or stalled.
                Ok(0) | Err(_) => break,
            }
        }
        written
    }
}

impl Write for &LineOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_lines(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns a writer for `fd` that does not block on a slow reader.
///
/// Duplicated descriptors share the non-blocking flag, so setting it would affect other processes such as the shell.
/// Pipes and terminals are reopened instead.
fn open_nonblocking(fd: BorrowedFd<'_>) -> io::Result<Box<dyn Write + Send>> {
    let path = format!("/proc/self/fd/{}", fd.as_raw_fd());
    let file = File::from(fd.try_clone_to_owned()?);
    let kind = file.metadata()?.file_type();
    if kind.is_socket() {
        let socket = UnixStream::from(OwnedFd::from(file));
        socket.set_write_timeout(Some(SOCKET_WAIT_MAX))?;
        return Ok(Box::new(socket));
    }
    if kind.is_fifo() || kind.is_char_device() {
        let flags = (OFlags::NONBLOCK | OFlags::NOCTTY).bits().cast_signed();
        return Ok(match OpenOptions::new().write(true).custom_flags(flags).open(path) {
            Ok(reopened) => Box::new(reopened),
            // There is no /proc, another user owns the pipe, or its reader has exited.
            Err(_) => Box::new(PolledPipe(file)),
        });
    }
    Ok(Box::new(file))
}

/// A blocking pipe or terminal that is only written when it has room.
struct PolledPipe(File);

impl Write for PolledPipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if poll(&mut [PollFd::new(&self.0, PollFlags::OUT)], Some(&Timespec::default()))? == 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.0.write(&bytes[..bytes.len().min(POLLED_WRITE_LEN_MAX)])
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn full_pipe_drops_lines_and_later_lines_are_intact() {
        let (mut reader, writer) = io::pipe().unwrap();
        let output = LineOutput::from_fd(writer.as_fd());
        let line = [&[b'x'; 999][..], b"\n"].concat();
        // More than any pipe holds.
        for _ in 0..2_000 {
            output.write_lines(&line);
        }
        let mut part = vec![0; 20_000];
        reader.read_exact(&mut part).unwrap();
        output.write_lines(b"later\n");
        drop((output, writer));
        let mut rest = String::new();
        reader.read_to_string(&mut rest).unwrap();
        assert!(rest.len() < 1_500_000, "{}", rest.len());
        assert_eq!(rest.lines().last(), Some("later"));
    }

    #[test]
    fn pipe_that_cannot_be_reopened_does_not_block_when_full() {
        let (mut reader, writer) = io::pipe().unwrap();
        let writer = Box::new(PolledPipe(OwnedFd::from(writer).into()));
        let mut sink = LineSink { writer, is_truncated: false };
        let written = sink.try_write(&vec![b'x'; 2_000_000]);
        assert!((1..2_000_000).contains(&written), "{written}");
        reader.read_exact(&mut vec![0; written]).unwrap();
        assert_eq!(sink.try_write(&[b'x'; 1_000]), 1_000);
    }

    #[test]
    fn other_writers_of_the_pipe_stay_blocking() {
        let (_reader, writer) = io::pipe().unwrap();
        let _output = LineOutput::from_fd(writer.as_fd());
        assert!(!rustix::fs::fcntl_getfl(&writer).unwrap().contains(OFlags::NONBLOCK));
    }
}

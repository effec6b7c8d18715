//! [`Output`]: stdout and stderr as a node writes them, which must not wait for whoever reads them.
//!
//! A log reader that has died, one that stands still, a full disk: a line that can't be written at once is lost, and nothing else happens.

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
use rustix::fs::OFlags;

/// How long a line waits for a reader at the other end of a socket, such as systemd's journal: a socket can't be opened a second time to be
/// written without any wait.
const SOCKET_WAIT_MAX: Duration = Duration::from_millis(1);

/// Where a process's lines go. Writing to it always succeeds.
pub(crate) struct Output(Mutex<LineSink>);

struct LineSink {
    writer: Box<dyn Write + Send>,
    /// The last line was written in part only.
    is_truncated: bool,
}

impl Output {
    pub(crate) fn stdout() -> Self {
        Self::from_fd(io::stdout().as_fd())
    }

    pub(crate) fn stderr() -> Self {
        Self::from_fd(io::stderr().as_fd())
    }

    fn from_fd(fd: BorrowedFd<'_>) -> Self {
        // Without a descriptor there is nowhere to write to.
        let writer = open_nonblocking(fd).unwrap_or_else(|_| Box::new(io::sink()));
        Self(Mutex::new(LineSink { writer, is_truncated: false }))
    }

    /// Writes whole lines, or as much of them as goes out at once.
    pub(crate) fn write_lines(&self, lines: &[u8]) {
        let mut output = self.0.lock();
        if output.is_truncated {
            // What comes next must not look like the end of the cut line.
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
    /// How many of the bytes were written.
    fn try_write(&mut self, bytes: &[u8]) -> usize {
        let mut written = 0;
        while written < bytes.len() {
            match self.writer.write(&bytes[written..]) {
                Ok(len @ 1..) => written += len,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // The disk is full, or the reader has gone or does not read.
                Ok(0) | Err(_) => break,
            }
        }
        written
    }
}

impl Write for &Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_lines(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The same file, pipe, terminal or socket, written without waiting for a reader. Other processes that write there, such as the shell, keep
/// descriptors that do wait: whether a descriptor waits is a property that all its copies share, hence a pipe is opened once more.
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
        // It fails where the reader has gone, so that nothing waits for it, and on systems without this folder.
        if let Ok(reopened) = OpenOptions::new().write(true).custom_flags(flags).open(path) {
            return Ok(Box::new(reopened));
        }
    }
    Ok(Box::new(file))
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn full_pipe_drops_lines_and_later_lines_are_intact() {
        let (mut reader, writer) = io::pipe().unwrap();
        let output = Output::from_fd(writer.as_fd());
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
    fn other_writers_of_the_pipe_stay_blocking() {
        let (_reader, writer) = io::pipe().unwrap();
        let _output = Output::from_fd(writer.as_fd());
        assert!(!rustix::fs::fcntl_getfl(&writer).unwrap().contains(OFlags::NONBLOCK));
    }
}

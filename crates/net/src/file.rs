//! Reads a user-supplied file with a size limit, because the path may name an endless pipe or device.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

/// The largest file of certificates, a key or a token. A system's whole trust store has less than a fiftieth of this.
pub const CREDENTIALS_LEN_MAX: u64 = 16 << 20;

/// Reads a whole file of at most `max_bytes`. It ignores the file's reported size, so it also reads a pipe.
///
/// # Errors
///
/// A longer file gives [`io::ErrorKind::FileTooLarge`]. As with [`std::fs::read`], no error names the path.
pub fn read_file(path: impl AsRef<Path>, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(max_bytes.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max_bytes {
        let message = format!("it is larger than {}; check that the path names the right file", size(max_bytes));
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

/// Fails if a file that a dependency will read without a limit is longer than `max_bytes`. Leaves all other errors to
/// that reader, and also a pipe, which can be read only once.
pub fn check_file_len(path: impl AsRef<Path>, max_bytes: u64) -> io::Result<()> {
    #[cfg(unix)]
    if path.as_ref().metadata().is_ok_and(|file| std::os::unix::fs::FileTypeExt::is_fifo(&file.file_type())) {
        return Ok(());
    }
    match read_file(path, max_bytes) {
        Err(error) if error.kind() == io::ErrorKind::FileTooLarge => Err(error),
        _ => Ok(()),
    }
}

fn size(bytes: u64) -> String {
    match bytes.trailing_zeros() {
        20.. => format!("{} MiB", bytes >> 20),
        10.. => format!("{} KiB", bytes >> 10),
        _ => format!("{bytes} bytes"),
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::{io::Write, os::fd::AsRawFd};

    use super::*;

    fn read_pipe(content: &[u8], max_bytes: u64) -> io::Result<Vec<u8>> {
        let (reader, mut writer) = io::pipe()?;
        writer.write_all(content)?;
        drop(writer);
        read_file(format!("/dev/fd/{}", reader.as_raw_fd()), max_bytes)
    }

    #[test]
    fn pipe_is_read_up_to_exactly_the_limit() {
        assert_eq!(read_pipe(b"abc", 3).unwrap(), b"abc");
        assert_eq!(read_pipe(b"abcd", 3).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }
}

//! A client for a daemon's Redis port that shows replies as text.

use larder_testkit::daemon::Daemon;
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    net::TcpStream,
};

/// The table that opens the Redis port.
pub(crate) const REDIS_PORT: &str = "[redis]\nlisten = '127.0.0.1:0'\n";

/// The tables that a cluster needs for its Redis databases. Further lines belong to database 0.
pub(crate) const SHARDED_DATABASES: &str = "[groups.db1]\nsharded = true\n[groups.default]\nsharded = true\n";

/// Like [`SHARDED_DATABASES`], but one node owns all keys of a database.
pub(crate) const UNSHARDED_DATABASES: &str = "[groups.db1]\nsharded = false\n[groups.default]\nsharded = false\n";

pub(crate) const CLUSTER_PORT_FLAG: &str = "--set=redis.cluster_listen=127.0.0.1:0";

pub(crate) struct RedisClient<Io = TcpStream>(BufReader<Io>);

impl RedisClient {
    pub(crate) async fn connect(node: &Daemon) -> Self {
        Self::over(TcpStream::connect(node.redis_address.unwrap()).await.unwrap())
    }

    /// Returns the address that `node` announces for each slot.
    pub(crate) async fn slot_table(node: &Daemon) -> Vec<String> {
        let mut client = Self::over(TcpStream::connect(node.redis_cluster_address.unwrap()).await.unwrap());
        let (reply, mut table) = (client.call("CLUSTER SLOTS").await, Vec::new());
        // An integer is shown with a colon before it.
        for [_first, last, host, port, _id] in Vec::from_iter(reply.split(' ')).as_chunks().0 {
            table.resize(last[1..].parse::<usize>().unwrap() + 1, format!("{host}{port}"));
        }
        table
    }
}

impl<Io: AsyncRead + AsyncWrite + Unpin> RedisClient<Io> {
    pub(crate) fn over(io: Io) -> Self {
        Self(BufReader::new(io))
    }

    /// Sends the words of `command`, and returns the reply.
    pub(crate) async fn call(&mut self, command: &str) -> String {
        self.send(&Vec::from_iter(command.split(' '))).await;
        self.reply().await.expect("the node closed the connection")
    }

    /// Asserts the first word of each command's reply, which for an error is its code.
    pub(crate) async fn assert_replies(&mut self, steps: &[(&str, &str)]) {
        for &(command, expected) in steps {
            let reply = self.call(command).await;
            assert_eq!(reply.split(' ').next(), Some(expected), "{command}: {reply}");
        }
    }

    pub(crate) async fn send(&mut self, words: &[&str]) {
        let strings = Vec::from_iter(words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())));
        self.send_raw(&format!("*{}\r\n{}", words.len(), strings.concat())).await;
    }

    pub(crate) async fn send_raw(&mut self, text: &str) {
        self.0.write_all(text.as_bytes()).await.unwrap();
        self.0.flush().await.unwrap();
    }

    /// Reads one reply, or `None` if the node has closed the connection. A bulk string is shown as its contents, an
    /// array or a map as its elements with spaces between them, and anything else as its line.
    pub(crate) async fn reply(&mut self) -> Option<String> {
        let (mut elements, mut missing) = (Vec::new(), 1);
        while missing > 0 {
            missing -= 1;
            let line = (&mut self.0).lines().next_line().await.unwrap()?;
            match (&line[..1], line[1..].parse::<usize>()) {
                ("*", Ok(len)) => missing += len,
                ("%", Ok(len)) => missing += 2 * len,
                ("$", Ok(len)) => {
                    let mut bytes = vec![0; len + 2];
                    self.0.read_exact(&mut bytes).await.unwrap();
                    elements.push(String::from_utf8_lossy(&bytes[..len]).into_owned());
                }
                _ => elements.push(line),
            }
        }
        Some(elements.join(" "))
    }
}

//! Sends the same random commands to three nodes and to a real Redis, and compares the replies.
//!
//! `LARDER_FUZZ_SEED` and `LARDER_FUZZ_ROUNDS` choose other or more sequences.
//!
//! No result depends on timing. The nodes' time stands still, and each expiry is either in the past, or hours away from
//! both the current time and every other expiry.

#![expect(clippy::unwrap_used, reason = "a helper fails its test by panicking")]

use std::{
    collections::BTreeMap,
    fmt, future,
    io::{self, BufRead, BufReader, Write},
    iter,
    net::{SocketAddr, TcpStream},
    sync::Arc,
    time::Duration,
};

use fastrand::Rng;
use larder_core::{
    Clock, GroupConfig, Moment, Node, NodeConfig,
    stats::Protocol,
    testing::{
        clock::TokioClock,
        fake_peer::FakeNetwork,
        node::{members, node_config},
    },
};
use larder_peer::security::Security;
use larder_redis::{RedisConfig, RedisServer};
use larder_testkit::{
    env::env_number,
    servers::{self, Server},
};
use tokio::{net::TcpListener, task, time};

const SEQUENCES: u64 = 300;
const STEPS_PER_SEQUENCE: usize = 20;
const HOUR_S: u64 = 3600;

/// Turns a missing reply into a failure.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// Commands that a script can run too. In these templates, `a|b` is a choice, `-` is nothing, `,` joins words within a
/// choice, and [`Generator::expand`] explains the names with `$`.
const ONE_KEY: &[&str] = &[
    "GET|get|GETDEL|STRLEN|TYPE|DEL|EXISTS $key",
    "SET|SETNX|GETSET|APPEND $key $value",
    "SET $key $value -|NX|xx -|GET -|KEEPTTL|$expiry|$expiry -|-|-|-|NX|GET|$expiry",
    "SETEX,$key,$s|PSETEX,$key,$ms $value",
    "GETEX $key -|PERSIST|$expiry|$expiry -|-|-|PERSIST",
    "GETRANGE|SUBSTR $key $index $index",
    "SETRANGE $key $index $value",
    "INCR|DECR $key",
    "INCRBY|DECRBY $key $integer|$value",
    "INCRBYFLOAT $key $float",
    "EXPIRE,$key,$s|PEXPIRE,$key,$ms $condition",
    "EXPIREAT,$key,$at_s|PEXPIREAT,$key,$at_ms $condition",
    "TTL|PTTL|EXPIRETIME|PEXPIRETIME|PERSIST $key",
    "HSET|HMSET $key $field $value -|$field,$value",
    "HSETNX $key $field $value",
    "HGET|HEXISTS|HSTRLEN $key $field",
    "HMGET|HDEL $key $field -|$field",
    "HGETALL|HKEYS|HVALS|HLEN $key",
    "HINCRBY $key $field $integer|$value",
    "HINCRBYFLOAT $key $field $float",
    "HSCAN $key 0 -|MATCH,$pattern -|COUNT,100",
    "SADD|SADD|SREM|SMISMEMBER $key $field -|$field",
    "SMEMBERS,$key|SCARD,$key|SISMEMBER,$key,$field|SSCAN,$key,0,MATCH,$pattern",
    "SPOP|SRANDMEMBER|HRANDFIELD|ZRANDMEMBER $key 0|999",
    "ZADD $key $score $field $score $field -|$score,$field",
    "ZADD $key -|NX|xx -|GT|LT -|CH|INCR $score $field -|$score,$field",
    "ZINCRBY $key $score $field",
    "ZREM|ZMSCORE $key $field -|$field",
    "ZSCORE,$key,$field|ZRANK,$key,$field|ZREVRANK,$key,$field|ZCARD,$key|ZSCAN,$key,0",
    "ZRANGE|ZREVRANGE $key $index $index -|WITHSCORES -|-|REV|$limit",
    "ZRANGE $key $bound $bound BYSCORE -|REV -|$limit -|WITHSCORES",
    "ZRANGEBYSCORE|ZREVRANGEBYSCORE $key $bound $bound -|$limit -|WITHSCORES",
    "ZCOUNT,$key,$bound,$bound|ZREMRANGEBYSCORE,$key,$bound,$bound|ZREMRANGEBYRANK,$key,$index,$index",
    "ZPOPMIN|ZPOPMAX $key -|$index",
    // Ranges by name are defined only if all scores are equal.
    "ZADD {a}lex 1 $field 1 $field",
    "ZRANGEBYLEX|ZREVRANGEBYLEX {a}lex $name $name -|$limit",
    "ZLEXCOUNT,{a}lex,$name,$name|ZREMRANGEBYLEX,{a}lex,$name,$name|ZRANGE,{a}lex,$name,$name,BYLEX,REV",
];

const OTHERS: &[&str] = &[
    "MGET|DEL|UNLINK|EXISTS|TOUCH $key $key -|$key",
    "MSET $key $value $key $value",
    "KEYS $pattern",
    "SUNION|SINTER|SDIFF $key $key -|$key",
    "RENAME|RENAMENX $key $key",
    "MSETNX $tagged $value -|$tagged,$value",
    "SMOVE $tagged $tagged $field",
    "SUNIONSTORE|SINTERSTORE|SDIFFSTORE $tagged $tagged -|$tagged",
    "ZUNIONSTORE|ZINTERSTORE|ZDIFFSTORE $tagged 2|2|2|0|1 $tagged $tagged -|WEIGHTS,2,1 -|-|AGGREGATE,min|AGGREGATE,MAX",
    "EVAL $removal 0|1|2 $key $key $key",
    "EVAL $script 2 $tagged $tagged $value",
    "EVAL $lua 0",
    "EVAL_RO $read 1 $key",
    "EVAL $script 1 $key $value",
    "EVAL $script 1 $key $value",
    "PING|PING,$value|ECHO,$value|NOSUCH,a,b|SELECT,0|SELECT,1|SELECT,7|FLUSHDB|FLUSHALL,ASYNC",
    "EXEC|DISCARD|SCRIPT,LOAD,return|EVALSHA,0,0|EVAL,return,-1|EVAL,return,1|SCAN,x|SCAN,0,COUNT,0",
];

const SCRIPTS: &[&str] = &[
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0",
    "return redis.call('exists', KEYS[1]) < 1 and redis.call('set', KEYS[1], 'new')",
    "redis.call('set', KEYS[1], 'kept'); return redis.call('incr', KEYS[1])",
    "return {redis.call('set', KEYS[1], 2.5).ok, redis.call('getset', KEYS[1], 10)}",
    "return {type(redis.pcall('get', KEYS[1])), type(redis.pcall('hlen', KEYS[1]))}",
    "return {KEYS, ARGV, 3.9, -3.9, true, false, {}, nil, 'cut off'}",
    "return {redis.status_reply('FINE'), redis.error_reply('MY fault'), redis.sha1hex(KEYS[1])}",
    "return {err = 'MY fault'}",
    "return {redis.pcall('rename', KEYS[1], KEYS[#KEYS]), redis.call('del', unpack(KEYS))}",
    "redis.setresp(3) return {redis.pcall('zrange', KEYS[1], 0, 1, 'withscores'), redis.pcall('get', KEYS[1]) == nil}",
    "#!lua flags=no-writes\nreturn redis.pcall('del', KEYS[1])",
];

/// Needs neither a hash tag nor declared keys.
const REMOVAL: &str = "return {redis.call('del', unpack(ARGV)), KEYS[1] and redis.call('unlink', unpack(KEYS))}";

/// Scripts that need no key.
const LUA: &[&str] = &[
    "#!lua\nredis.log(redis.LOG_DEBUG, 'a') return redis.replicate_commands()",
    "error(redis.error_reply('MY fault'))",
    "error('boom')",
    "left = 1",
    "return {redis.error_reply('word'), redis.error_reply('-MY fault')}",
    "return {{pcall(error, {err = 'MY fault'})}, {pcall(error, {7})}, {pcall(redis.call, 'incrby', 'a')} and 1}",
    "return {{xpcall(function() error('a', 0) end, string.upper)}, {xpcall(function() return 1, 2 end, tostring)}}",
    "redis.setresp(3) return {true, false, {double = 2.5}, {map = {a = 1}}, {set = {b = true}}}",
    "local t = {3, 1, 2} table.sort(t) local u = {'a', 'c', 'b'} table.sort(u, function(a, b) return a > b end) return {t, u}",
    r#"return cjson.encode({1, 2.5, 1e15, 1/3, 'a/"\n\1é', true, cjson.null, {}, {a = {1}}, {[2] = 1}, {[1.5] = 0}})"#,
    r#"local t = cjson.decode('{"a":[1,null,"\\u00e9"],"b":1e3}') return {t.a[2] == cjson.null, t.a[3], t.b, (pcall(cjson.decode, '{'))}"#,
    "return cmsgpack.pack({1, -33, 300, 2^40, 0.5, 0.1, '\\255', true, {}, {a = {1}}, {[2] = 1}}, nil, ('a'):rep(40))",
    "local t = {} t[1] = t return {cmsgpack.pack(t), (pcall(cmsgpack.unpack, '\\146\\1'))}",
    "local t, n = cmsgpack.unpack(cmsgpack.pack({a = {'\\255', false}}, -7)) return {t.a, n}",
    "return {bit.band(255, 15, 6), bit.bor(1, 2^32 + 2), bit.bxor(-1, 1), bit.lshift(1, 31), bit.rshift(-1, 28)}",
    "return {bit.arshift(-16, 2), bit.rol(2^31, 1), bit.ror(1, 1), bit.bnot(0), bit.bswap(1), bit.tohex(255, -4)}",
    "local f = '>hB<i3dfxsc2' local s = struct.pack(f, -2, 255, -70000, 1e9, 2, 'ab', 'xyz') return {s, struct.unpack(f, s)}",
    "return {struct.size('>I2d'), struct.unpack('Bc0', struct.pack('Bc0', 3, 'abc'))}",
    "local s = ' a.b:12 (x(y)) aa' return {{s:find('.', 1, true)}, {s:find('(%d+)()', -12)}, {s:match('^%s*(.-):')}, \
     {s:match('%b()')}, {s:match('(%a)%1$')}, {s:find('%f[%w]%w', 3)}, {s:match('[^%s%a.-:]+')}, {s:find('', 99)}}",
    "local t = {} for k, v in ('a=1, bc=, d=22'):gmatch('(%w+)=(%d*)') do t[#t + 1] = v .. k end return t",
    "return {{('abc'):gsub('', '-')}, {('a b'):gsub('%w', '%0%1%%')}, {('aab'):gsub('^a?', 'x')}, {('abc'):gsub('%w*', 'x')}, \
     {('abc'):gsub('.', {a = 1, b = false})}, {('abc'):gsub('.', string.upper, 2)}, (pcall(string.find, 'a', '[a'))}",
];

/// The first two have the same hash tag.
const KEYS: [&str; 5] = ["{a}", "{a}b", "a", "b", ""];
/// The commands whose replies are in no particular order.
const UNORDERED: [&str; 10] =
    ["KEYS", "SMEMBERS", "SSCAN", "SUNION", "SINTER", "SDIFF", "SPOP", "SRANDMEMBER", "HRANDFIELD", "ZRANDMEMBER"];
/// Spoils a command. In the place of a key, it is one more key.
const JUNK: &str = "x";

type Command = Vec<String>;

#[tokio::test(start_paused = true)]
#[ignore = "needs redis"]
async fn random_commands_get_the_same_replies_as_from_redis() {
    compare_with_redis(Layout::Sharded).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "needs redis"]
async fn scripts_and_transactions_over_any_keys_of_an_unsharded_group_get_the_same_replies() {
    compare_with_redis(Layout::Unsharded).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "needs redis"]
async fn scripts_and_transactions_over_any_keys_of_a_single_node_get_the_same_replies() {
    compare_with_redis(Layout::SingleNode).await;
}

/// No channel matches both patterns, because their order is undefined.
const SUBSCRIBING: &[&str] = &[
    "SUBSCRIBE|SSUBSCRIBE|UNSUBSCRIBE|SUNSUBSCRIBE $field -|$field",
    "PSUBSCRIBE|PSUBSCRIBE|PUNSUBSCRIBE a*|[^a]",
    "PING|PING,$value|GET,a|SUBSCRIBE|RESET",
    "PUNSUBSCRIBE a*; PUNSUBSCRIBE",
];

const PUBLISHING: &[&str] = &[
    "PUBLISH|SPUBLISH $field $value; PUBLISH $field $value",
    "EVAL $publish 1 $key PUBLISH|SPUBLISH $field $value; PUBLISH $field $value",
    "MULTI; PUBLISH $field 1; INCR $key; EVAL $publish 1 $key PUBLISH $field 2; SPUBLISH $field 3; EXEC|EXEC|DISCARD",
    "PUBSUB NUMSUB|SHARDNUMSUB -|$field -|$field",
    "PUBSUB NUMPAT|CHANNELS,a?|SHARDCHANNELS,b*|NUMPAT,a",
];

#[tokio::test(start_paused = true)]
#[ignore = "needs redis"]
async fn subscribers_on_three_nodes_get_the_same_messages_as_from_redis() {
    let redis = servers::RedisServer::start();
    let (now_s, _): (u64, u64) = redis.run(&[b"TIME"]);
    let nodes = start_nodes(now_s, Layout::Sharded).await;
    let seed = env_number("LARDER_FUZZ_SEED").unwrap_or(0);
    let compare = move || {
        let connect = |address, protocol: usize| {
            let mut client = BufReader::new(TcpStream::connect(address).unwrap());
            client.get_ref().set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
            converse(&mut client, &[vec!["HELLO".into(), protocol.to_string()]]);
            client
        };
        let mut generator = Generator::new(Rng::with_seed(seed), now_s, Layout::Sharded);
        for _ in 0..env_number("LARDER_FUZZ_ROUNDS").unwrap_or(SEQUENCES / 10) {
            // Each node has a subscriber and a publisher.
            let pair = |number: usize| [nodes[number % 3], redis.address()].map(|it| connect(it, 2 + number % 2));
            let mut clients = Vec::from_iter((0..6).map(pair));
            let random = Vec::from_iter((0..4 * STEPS_PER_SEQUENCE).map(|_| {
                let number = generator.rng.usize(..6);
                (number, *generator.rng.choice(if number < 3 { SUBSCRIBING } else { PUBLISHING }).unwrap())
            }));
            for (number, templates) in random.into_iter().chain((0..3).map(|number| (number, "RESET"))) {
                let commands = Vec::from_iter(templates.split("; ").map(|template| generator.expand(template)));
                let [ours, theirs] = clients[number].each_mut().map(|it| [converse(it, &[]), converse(it, &commands)]);
                assert_eq!(ours, theirs, "seed {seed}, client {number}: {commands:?}");
            }
        }
    };
    task::spawn_blocking(compare).await.unwrap();
}

#[derive(Clone, Copy, PartialEq)]
enum Layout {
    Sharded,
    Unsharded,
    SingleNode,
}

async fn compare_with_redis(layout: Layout) {
    let redis = servers::RedisServer::start();
    let (now_s, _): (u64, u64) = redis.run(&[b"TIME"]);
    let nodes = start_nodes(now_s, layout).await;
    let first = env_number("LARDER_FUZZ_SEED").unwrap_or(0);
    let seeds = first..first + env_number("LARDER_FUZZ_ROUNDS").unwrap_or(SEQUENCES);

    // tokio doesn't advance paused time while a blocking task runs.
    let differences = task::spawn_blocking(move || {
        let differences = seeds.filter_map(|seed| {
            let mut rng = Rng::with_seed(seed);
            let commands = Generator::new(rng.fork(), now_s, layout).sequence();
            let (protocol, pipeline) = (rng.u8(2..=3), 1 << rng.u8(..7));
            let context = format!("seed {seed}, RESP{protocol}, pipelines of {pipeline}");
            let [ours, theirs] = [*rng.choice(&nodes).unwrap(), redis.address()].map(|address| {
                send(address, protocol, pipeline, &commands).unwrap_or_else(|e| panic!("{context}: {e}: {commands:?}"))
            });
            let (command, ours, theirs) = first_difference(&commands, &ours, &theirs)?;
            let kind = (command[0].clone(), ours.kind(), theirs.kind());
            let earlier = commands.iter().take_while(|other| !std::ptr::eq(*other, command));
            let earlier = Vec::from_iter(earlier.map(|command| command.join(" ")));
            Some((
                kind,
                format!("{command:?} ({context})\n  Larder {ours:?}\n  Redis  {theirs:?}\n  after  {earlier:?}\n"),
            ))
        });
        String::from_iter(BTreeMap::from_iter(differences).into_values())
    });
    let differences = differences.await.unwrap();
    assert!(differences.is_empty(), "{differences}");
}

async fn start_nodes(now_s: u64, layout: Layout) -> Vec<SocketAddr> {
    let network = FakeNetwork::with_claims();
    let names = if layout == Layout::SingleNode { &["n0"][..] } else { &["n0", "n1", "n2"] };
    let mut config = RedisConfig::default();
    (config.groups, config.databases) = (vec!["db0".into(), "db1".into()], 16);
    let nodes = Vec::from_iter(names.iter().map(|&name| {
        let clock = Arc::new(ClockAtDate { monotonic: TokioClock::new(), wall_ms: now_s * 1000 });
        let node =
            Node::new(NodeConfig { clock, ..node_config(name, network.for_new_node()) }, members(names)).unwrap();
        for group in &config.groups {
            let settings = GroupConfig { is_unsharded: layout == Layout::Unsharded, ..GroupConfig::default() };
            node.open_group(group, settings, None).unwrap();
        }
        network.add(name, node.service(Protocol::Grpc));
        tokio::spawn(node.clone().claim_slots());
        node
    }));
    // New nodes wait for the leases of earlier ones to end.
    time::sleep(Duration::from_secs(60)).await;
    assert!(nodes.iter().all(Node::is_settled));

    let mut addresses = Vec::new();
    for node in nodes {
        let (server, listener) =
            (RedisServer::new(node, config.clone()), TcpListener::bind("127.0.0.1:0").await.unwrap());
        addresses.push(listener.local_addr().unwrap());
        tokio::spawn(async move { server.serve(listener, Security::default(), future::pending()).await });
    }
    addresses
}

/// Has Redis's date, so that an absolute expiry means the same to both servers.
#[derive(Debug)]
struct ClockAtDate {
    monotonic: TokioClock,
    wall_ms: u64,
}

impl Clock for ClockAtDate {
    fn now(&self) -> Moment {
        self.monotonic.now()
    }

    fn wall_ms(&self) -> u64 {
        self.wall_ms
    }
}

/// Sends the commands on a new connection, `pipeline` at a time, and returns their replies.
fn send(address: SocketAddr, protocol: u8, pipeline: usize, commands: &[Command]) -> io::Result<Vec<RawReply>> {
    let stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
    let (mut reader, mut replies) = (BufReader::new(&stream), Vec::new());
    let hello = [vec!["HELLO".into(), protocol.to_string()]];
    for batch in iter::once(&hello[..]).chain(commands.chunks(pipeline)) {
        write_commands(&stream, batch)?;
        for _ in batch {
            replies.push(RawReply::read(&mut reader)?);
        }
    }
    Ok(replies.split_off(hello.len()))
}

fn write_commands(mut stream: &TcpStream, commands: &[Command]) -> io::Result<()> {
    let parts = commands.iter().flat_map(|command| {
        let words = command.iter().map(|word| format!("${}\r\n{word}\r\n", word.len()));
        iter::once(format!("*{}\r\n", command.len())).chain(words)
    });
    stream.write_all(String::from_iter(parts).as_bytes())
}

/// Sends commands, and returns their replies together with the messages that the connection has got so far.
fn converse(client: &mut BufReader<TcpStream>, commands: &[Command]) -> Vec<RawReply> {
    write_commands(client.get_ref(), &[commands, &[vec!["PING".into(), "end".into()]]].concat()).unwrap();
    let is_end = |reply: &RawReply| reply.items.last().unwrap_or(reply).bulk == b"end\r\n";
    iter::repeat_with(|| RawReply::read(client).unwrap()).take_while(|reply| !is_end(reply)).collect()
}

/// Only the first difference of a sequence counts, because the servers may hold different data after it.
fn first_difference<'a>(
    commands: impl IntoIterator<Item = &'a Command>,
    ours: &'a [RawReply],
    theirs: &'a [RawReply],
) -> Option<(&'a Command, &'a RawReply, &'a RawReply)> {
    let mut queued = Vec::new();
    commands.into_iter().zip(ours).zip(theirs).find_map(|((command, ours), theirs)| {
        match (command[0].as_str(), theirs.head.as_str()) {
            ("MULTI", "+OK") => queued.clear(),
            (_, "+QUEUED") => queued.push(command),
            ("EXEC", head) if head == ours.head => return first_difference(queued.clone(), &ours.items, &theirs.items),
            _ => {}
        }
        (!agree(command, ours, theirs)).then_some((command, ours, theirs))
    })
}

fn agree(command: &Command, ours: &RawReply, theirs: &RawReply) -> bool {
    // Redis's time passes during the test, so expiries only have to name the same hour.
    let slack = command.iter().find_map(|word| match word.as_str() {
        "TTL" | "EXPIRETIME" => Some(HOUR_S / 2),
        "PTTL" | "PEXPIRETIME" => Some(HOUR_S / 2 * 1000),
        _ => None,
    });
    match (slack, ours.number_after(':'), theirs.number_after(':')) {
        (Some(slack), Some(ours), Some(theirs)) => ours.abs_diff(theirs) < slack,
        _ if !theirs.items.is_empty() && command.iter().any(|word| UNORDERED.contains(&word.as_str())) => {
            ours.head == theirs.head && ours.sorted_words() == theirs.sorted_words()
        }
        // Only Redis says where in a script a command failed.
        _ if theirs.head.starts_with(&format!("{} script: ", ours.head)) => true,
        _ => ours == theirs,
    }
}

/// A reply as it was sent. A client library would hide differences, such as those between the kinds of nil.
#[derive(Default, PartialEq)]
struct RawReply {
    /// The first line, without its end.
    head: String,
    bulk: Vec<u8>,
    items: Vec<Self>,
}

impl RawReply {
    fn read(reader: &mut impl BufRead) -> io::Result<Self> {
        let head = reader.lines().next().ok_or(io::ErrorKind::UnexpectedEof)??;
        let mut reply = Self { head, ..Self::default() };
        reply.bulk = vec![0; reply.number_after('$').map_or(0, |len| len as usize + 2)];
        reader.read_exact(&mut reply.bulk)?;
        let items = ['*', '~', '>']
            .into_iter()
            .find_map(|mark| reply.number_after(mark))
            .or(reply.number_after('%').map(|pairs| 2 * pairs));
        reply.items = (0..items.unwrap_or(0)).map(|_| Self::read(reader)).collect::<Result<_, _>>()?;
        Ok(reply)
    }

    fn sorted_words(&self) -> Vec<(&str, &[u8])> {
        let mut words =
            Vec::from_iter(self.items.iter().flat_map(Self::sorted_words).chain([(&*self.head, &*self.bulk)]));
        words.sort_unstable();
        words
    }

    fn number_after(&self, marker: char) -> Option<u64> {
        self.head.strip_prefix(marker)?.parse().ok()
    }

    /// Returns what similar replies share: the type, and the first words of an error.
    fn kind(&self) -> String {
        self.head.chars().filter(|letter| !letter.is_ascii_digit()).take(20).collect()
    }
}

impl fmt::Debug for RawReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.head, self.bulk.escape_ascii())?;
        if self.items.is_empty() { Ok(()) } else { self.items.fmt(f) }
    }
}

struct Generator {
    layout: Layout,
    rng: Rng,
    now_s: u64,
    /// Each is used once, because GT and LT would compare equal ttls by when they were set.
    unused_hours: Vec<u64>,
    /// Redis's floats are wider than `f64`, so a sequence has either floats or ways to make long numbers.
    has_floats: bool,
    key_count: usize,
    /// The templates for one key. With all kinds at once, most commands would meet a value of another type.
    family: Vec<&'static str>,
}

impl Generator {
    fn new(mut rng: Rng, now_s: u64, layout: Layout) -> Self {
        let mut unused_hours = Vec::from_iter((1..200).map(|root| root * root));
        rng.shuffle(&mut unused_hours);
        let start = *rng.choice(&["", "H", "S", "Z", "Z"]).unwrap();
        let family =
            ONE_KEY.iter().copied().filter(|template| template.starts_with(start) || rng.u8(..8) == 0).collect();
        Self { has_floats: rng.bool(), key_count: rng.usize(2..=KEYS.len()), family, rng, now_s, unused_hours, layout }
    }

    /// Returns commands that start from empty databases, and end by reading all that is left.
    fn sequence(mut self) -> Vec<Command> {
        let mut commands = vec![self.expand("FLUSHALL")];
        if self.rng.u8(..4) == 0 {
            // A collection of this size is a tree. Redis scans it in one page only with short members, and up to 128.
            let members = (0..100).flat_map(|number| [(number % 7).to_string(), format!("{number:b<40}")]);
            commands.push(self.expand("ZADD $key").into_iter().chain(members).collect());
        }
        for _ in 0..STEPS_PER_SEQUENCE {
            if self.rng.u8(..10) == 0 {
                commands.push(self.expand("MULTI"));
                commands.extend((0..self.rng.u8(..5)).map(|_| self.command()));
                commands.push(self.expand("EXEC|EXEC|EXEC|DISCARD"));
            } else if self.rng.u8(..10) == 0 {
                // Most of these are one edit, because their keys share a hash tag.
                let key_count = std::mem::replace(&mut self.key_count, 2);
                commands.push(self.expand("MULTI"));
                commands.extend((0..self.rng.u8(2..5)).map(|_| self.command()));
                commands.push(self.expand("EXEC"));
                self.key_count = key_count;
            } else if self.rng.u8(..20) == 0 {
                // The key must exist, because one that is missing, set and deleted again counts as unchanged.
                let watched = [
                    "MSET {a} 1 {a}b 1",
                    "WATCH {a} -|{a}b",
                    "PING|UNWATCH|INCR,{a}|DEL,{a}|GET,{a}|EXPIRE,{a},$s",
                    "MULTI",
                ];
                let queued = [
                    "INCR,{a}|SADD,{a}b,x|EVAL,$script,1,{a},1",
                    "MGET,{a},$tagged|RENAME,{a},$tagged|PING|WATCH,{a}",
                    "EXEC|EXEC|DISCARD",
                ];
                commands.extend(watched.into_iter().chain(queued).map(|template| self.expand(template)));
            } else {
                commands.push(self.command());
            }
        }
        for key in KEYS.into_iter().chain([JUNK]) {
            commands.extend(["GET", "HGETALL", "SMEMBERS", "PTTL"].map(|name| vec![name.into(), key.into()]));
            commands.push(self.expand(&format!("ZRANGE {key} 0 -1 WITHSCORES")));
        }
        // Redis counts an expired key until something reads it, so this must come last.
        commands.push(self.expand("DBSIZE"));
        commands
    }

    fn command(&mut self) -> Command {
        let has_one_key = self.rng.u8(..4) > 0;
        let template = *self.rng.choice(if has_one_key { &self.family[..] } else { OTHERS }).unwrap();
        let mut command = self.expand(template);
        let left_out = if self.has_floats { ["APPEND", "SETRANGE"] } else { ["INCRBYFLOAT", "HINCRBYFLOAT"] };
        if left_out.contains(&command[0].as_str()) {
            return self.command();
        }
        // What Redis makes of a script's number near 2^63 depends on the processor.
        let fits_lua = self.has_floats || !template.contains("INCR");
        let len = command.len();
        match self.rng.u8(..30) {
            // SCAN could become valid, with pages unlike Redis's. The others check their arguments at another moment.
            0..3 if command[0].ends_with("SCAN") || matches!(command[0].as_str(), "SCRIPT" | "EVALSHA") => {}
            // These would choose a member at random, stay without a database, or mix the scores of `{a}lex`.
            0..3 if template.starts_with("SPOP") || command[0] == "SELECT" || template.contains("{a}") => {}
            // These would get a key without the hash tag, or an error of Lua's own wording.
            0..3 if ["$tagged", "$removal", "$read"].iter().any(|name| template.contains(name)) => {}
            0 => command.push(JUNK.into()),
            1 if len > 1 => command.truncate(self.rng.usize(1..len)),
            2 if len > 1 => command[self.rng.usize(1..len)] = JUNK.into(),
            3..7 if has_one_key && fits_lua => {
                let call = if self.rng.bool() { "call" } else { "pcall" };
                let eval = ["EVAL", &format!("return redis.{call}(unpack(ARGV))"), "1", &command[1]].map(String::from);
                command.splice(..0, eval);
                if self.layout != Layout::Sharded {
                    command.splice(2..4, self.expand("0|1,$key|2,$key,$key"));
                }
            }
            _ => {}
        }
        command
    }

    fn expand(&mut self, template: &str) -> Command {
        let mut words = Vec::new();
        for choices in template.split(' ') {
            for word in self.rng.choice(Vec::from_iter(choices.split('|'))).unwrap().split(',') {
                words.extend(match word {
                    "-" => Vec::new(),
                    "$key" => self.one_of(&KEYS[..self.key_count]),
                    "$script" => self.one_of(SCRIPTS),
                    "$tagged" if self.layout == Layout::Sharded => self.one_of(&KEYS[..2]),
                    "$tagged" => self.one_of(&KEYS),
                    "$removal" => vec![REMOVAL.into()],
                    "$read" => {
                        self.one_of(&["return redis.pcall('strlen', KEYS[1])", "return redis.pcall('del', KEYS[1])"])
                    }
                    "$publish" => vec!["redis.call('incr', KEYS[1]) redis.call(unpack(ARGV))".into()],
                    "$lua" => self.one_of(LUA),
                    "$score" => self.one_of(&["0", "1", "1", "-2.5", "1e19", "inf", "-inf"]),
                    "$bound" => self.one_of(&["-inf", "+inf", "+inf", "0", "(0", "1", "(1", "(-2.5"]),
                    "$name" => self.one_of(&["-", "+", "[a", "(a", "[b", "(", "a"]),
                    "$limit" => self.expand("LIMIT $index $index"),
                    "$field" => self.one_of(&["a", "b", "ab", ""]),
                    "$pattern" => self.expand(r"*|?|a*|*b|[ab]|[^a]|[b-c]*|\a|[a"),
                    "$value" => self.expand("$integer|$text"),
                    "$text" => self.one_of(&["", "text", "é\r\n\0", "1.5", " 1", "1 ", "+1", "01"]),
                    "$integer" if self.has_floats => self.expand("$index"),
                    "$integer" => self.expand("$index|$index|$index|-0|9223372036854775807|-9223372036854775808"),
                    "$index" => self.expand("0|1|2|7|-1|-2|-30"),
                    "$float" => self.expand("0.25|-1.5|.5|3.0|2e3|inf|nan|$value"),
                    "$condition" => self.expand("-|NX|XX|GT|lt -|-|-|-|XX|GT"),
                    "$expiry" => self.expand("EX,$s|px,$ms|EXAT,$at_s|PXAT,$at_ms"),
                    "$s" | "$ms" | "$at_s" | "$at_ms" => self.time(word),
                    _ => vec![word.into()],
                });
            }
        }
        words
    }

    fn time(&mut self, name: &str) -> Command {
        let is_absolute = name.starts_with("$at");
        if self.rng.u8(..5) == 0 {
            return self.expand(if is_absolute { "0|-1|1.5|1000" } else { "0|-1|1.5|9223372036854775807" });
        }
        let seconds = self.unused_hours.pop().unwrap() * HOUR_S + if is_absolute { self.now_s } else { 0 };
        vec![if name.ends_with("ms") { seconds * 1000 } else { seconds }.to_string()]
    }

    fn one_of(&mut self, words: &[&str]) -> Command {
        vec![self.rng.choice(words).unwrap().to_string()]
    }
}

"""Replays the commands of libraries that the trials don't install. Takes the addresses of three nodes, and prints TAP.

Each replay follows the version named above it. The Lua scripts are our own, but have the originals' calls
and keys for the case replayed, because those decide how Larder runs a script. No library's handling of replies is run.

Each line of a replay goes to the next node, and has the form `commands -> replies`:

    A; B            a pipeline
    @name, #name    a script's source and its digest
    key<1..3>       key1 key2 key3
    -> "OK", 1      the replies in JSON, where an error begins with "-"
    -> ~pattern     a regular expression to find in that JSON

A scan is repeated until it ends. Its reply is all that it has found, and is sorted like a set's members.
"""

import hashlib
import itertools
import json
import re
import shlex
import socket
import sys

SCRIPTS, REPLAYS = {}, {}
# What a replay first sends on each of its connections.
HANDSHAKES = {}

SCRIPTS["unlock"] = """
    local holder = redis.call('GET', KEYS[1])
    return holder == ARGV[1] and redis.call('DEL', KEYS[1]) or 0
"""

# Laravel 13.31: Illuminate\Cache and Illuminate\Redis\Limiters

SCRIPTS["laravel_add"] = """
    if redis.call('EXISTS', KEYS[1]) == 1 then return false end
    return redis.call('SETEX', KEYS[1], ARGV[2], ARGV[1])
"""
HANDSHAKES["laravel_cache"] = HANDSHAKES["laravel_tags"] = 'SELECT 1 -> "OK"'
REPLAYS["laravel_cache"] = """
    MULTI; SETEX a 600 1; SETEX b 600 2; EXEC -> "OK", "QUEUED", "QUEUED", ["OK", "OK"]
    EVAL @laravel_add 1 b 3 600 -> null
    EVAL @laravel_add 1 c 3 600 -> "OK"
    INCRBY a 5 -> 6
    EXPIRE a 60 -> 1
    DEL b -> 1
    MGET a b c -> ["6", null, "3"]
    FLUSHDB -> "OK"
    GET a -> null
"""

SCRIPTS["laravel_flush"] = """
    local pattern = table.remove(ARGV, 1)
    for k = 1, #KEYS do
        local entry = string.gsub(KEYS[k], pattern, '')
        redis.call('DEL', KEYS[k])
        for _, index in ipairs(ARGV) do redis.call('ZREM', index, entry) end
    end
"""
# A flush passes up to 1,000 keys at a time. The last two lines are `cache:prune-stale-tags`.
REPLAYS["laravel_tags"] = """
    SETEX app-k1 600 old; ZADD app-tag:a:entries 600 k1 -> "OK", 1
    INCRBY app-k1000 1; ZADD app-tag:b:entries NX -1 k1000 -> 1, 1
    SETEX app-other 600 kept; ZADD app-tag:c:entries 600 other -> "OK", 1
    ZSCAN app-tag:a:entries 0 MATCH * COUNT 1000 -> ["600", "k1"]
    EVAL @laravel_flush 1000 app-k<1..1000> app%- app-tag:a:entries app-tag:b:entries -> null
    MGET app-k1 app-k1000 app-other -> [null, null, "kept"]
    SET app-only old; ZADD app-tag:a:entries -1 only -> "OK", 1
    EVAL @laravel_flush 1 app-only app%- app-tag:a:entries -> null
    GET app-only -> null
    SCAN 0 MATCH app-tag:*:entries COUNT 1000 -> ["app-tag:c:entries"]
    ZREMRANGEBYSCORE app-tag:c:entries 0 700 -> 1
"""

SCRIPTS["laravel_refresh"] = """
    local holder = redis.call('GET', KEYS[1])
    return holder == ARGV[1] and redis.call('EXPIRE', KEYS[1], ARGV[2]) or 0
"""
REPLAYS["laravel_lock"] = """
    SET job ada EX 600 NX -> "OK"
    SET job bob EX 600 NX -> null
    EVAL @unlock 1 job bob -> 0
    EVAL @laravel_refresh 1 job ada 900 -> 1
    EVAL @unlock 1 job ada -> 1
    SETNX job bob -> 1
"""

SCRIPTS["laravel_funnel"] = """
    local name, seconds, id = unpack(ARGV)
    local holders, free = redis.call('MGET', unpack(KEYS)), 1
    while holders[free] do free = free + 1 end
    if free > #KEYS then return nil end
    redis.call('SET', KEYS[free], id, 'EX', seconds)
    return name .. free
"""
FUNNEL = REPLAYS["laravel_concurrency_limiter"] = """
    EVAL @laravel_funnel 2 mail1 mail2 mail 60 ada -> "mail1"
    EVAL @laravel_funnel 2 mail1 mail2 mail 60 bob -> "mail2"
    EVAL @laravel_funnel 2 mail1 mail2 mail 60 eve -> null
    EVAL @unlock 1 mail1 ada -> 1
    EVAL @laravel_funnel 2 mail1 mail2 mail 60 eve -> "mail1"
"""
REPLAYS["laravel_concurrency_limiter_with_hash_tag"] = FUNNEL.replace("mail", "{mail}")

# Symfony 8.1: RedisAdapter, TagAwareAdapter, RedisTagAwareAdapter and the locks' RedisStore

REPLAYS["symfony_cache"] = """
    SET app:news\1tags\1 version -> "OK"
    SETEX app:a 600 1; SET app:b 2; SET other:a 3 -> "OK", "OK", "OK"
    UNLINK app:news\1tags\1 -> 1
    MGET app:a app:news\1tags\1 -> ["1", null]
    INFO Server -> ~redis_version:
    SCAN 0 MATCH app:* COUNT 1000 -> ["app:a", "app:b"]
    UNLINK app:a app:b -> 2
    EXISTS app:a -> 0
"""
REPLAYS["symfony_redis_tag_aware_adapter"] = "INFO Memory -> ~maxmemory_policy:(noeviction|volatile-)"

SCRIPTS["symfony_probe"] = "return redis.call('TIME') and redis.call('SET', KEYS[1], 1, 'PX', 1) and 1"
SYMFONY_LOCK = """
    local function lock(command, ...) return redis.call(command, KEYS[1], ...) end
    local function prune()
        local seconds, micros = unpack(redis.call('TIME'))
        local millis = math.floor(seconds * 1000 + micros / 1000)
        lock('ZREMRANGEBYSCORE', '-inf', millis)
        return millis
    end
    if lock('TYPE').ok == 'string' then return false end
    %s
    local last = lock('ZREVRANGE', 0, 0, 'WITHSCORES')
    return #last == 0 or lock('PEXPIREAT', last[2]) == 1
"""
SCRIPTS["symfony_write"] = SYMFONY_LOCK % """
    local deadline = prune() + ARGV[3]
    if not lock('ZSCORE', ARGV[2]) and lock('ZCOUNT', '-inf', '+inf') > 0 then return false end
    for _, member in ipairs({ARGV[2], '__write__'}) do lock('ZADD', deadline, member) end
"""
SCRIPTS["symfony_read"] = SYMFONY_LOCK % """
    local deadline = prune() + ARGV[3]
    if not lock('ZSCORE', ARGV[2]) and lock('ZSCORE', '__write__') then return false end
    lock('ZADD', deadline, ARGV[2])
    lock('ZREM', '__write__')
"""
SCRIPTS["symfony_release"] = SYMFONY_LOCK % """
    if not lock('ZSCORE', ARGV[1]) then return false end
    for _, member in ipairs({ARGV[1], '__write__'}) do lock('ZREM', member) end
"""
REPLAYS["symfony_lock"] = """
    EVALSHA #symfony_probe 1 probe -> ~^"-NOSCRIPT
    SCRIPT LOAD @symfony_probe; EVALSHA #symfony_probe 1 probe -> ~, 1$
    SCRIPT LOAD @symfony_write; EVALSHA #symfony_write 1 file 0 ada 300000 -> ~, 1$
    SCRIPT LOAD @symfony_read; EVALSHA #symfony_read 1 file 0 bob 300000 -> ~, null$
    SCRIPT LOAD @symfony_release; EVALSHA #symfony_release 1 file ada -> ~, 1$
    EVALSHA #symfony_read 1 file 0 bob 300000 -> 1
    EVALSHA #symfony_read 1 file 0 eve 300000 -> 1
    EVALSHA #symfony_write 1 file 0 ada 300000 -> null
"""

# phpredis 6.2: the session handler, with locking

REPLAYS["phpredis_session"] = """
    SET PHPREDIS_SESSION:id_LOCK ada NX PX 30000 -> "OK"
    GET PHPREDIS_SESSION:id -> null
    GET PHPREDIS_SESSION:id_LOCK -> "ada"
    SETEX PHPREDIS_SESSION:id 1440 data -> "OK"
    EVAL @unlock 1 PHPREDIS_SESSION:id_LOCK ada -> 1
    GET PHPREDIS_SESSION:id -> "data"
    EXPIRE PHPREDIS_SESSION:id 1440 -> 1
    DEL PHPREDIS_SESSION:id -> 1
"""

# Magento's Cm_Cache_Backend_Redis 1.18. To save and to clean, it passes tag names as KEYS and declares no real key.

SCRIPTS["magento_save"] = """
    local id, data = unpack(ARGV)
    local record = 'zc:k:' .. id
    local before = redis.call('HGET', record, 't')
    redis.call('HMSET', record, 'd', data, 't', table.concat(KEYS, ','), 'm', 1800000000, 'i', 0)
    redis.call('EXPIRE', record, 600)
    if next(KEYS) then redis.call('SADD', 'zc:tags', unpack(KEYS)) end
    for k = 1, #KEYS do redis.call('SADD', 'zc:ti:' .. KEYS[k], id) end
    return before or ''
"""
SCRIPTS["magento_clean"] = """
    local indexes = {}
    for k = 1, #KEYS do indexes[k] = 'zc:ti:' .. KEYS[k] end
    for _, id in ipairs(redis.call('SUNION', unpack(indexes))) do redis.call('UNLINK', 'zc:k:' .. id) end
    redis.call('UNLINK', unpack(indexes))
    redis.call('SREM', 'zc:tags', unpack(KEYS))
    return true
"""
SCRIPTS["magento_collect"] = """
    if redis.call('EXISTS', KEYS[1]) == 1 then return 1 end
    redis.call('SREM', KEYS[2], ARGV[1])
    return 0
"""
# A page has a tag for each product on it.
REPLAYS["magento_cache"] = """
    EVAL @magento_save 2 ALL P1 block old -> ""
    EVALSHA #magento_save 2 ALL P1 block new -> "ALL,P1"
    EVALSHA #magento_save 201 ALL P<1..200> page html -> ""
    EVALSHA #magento_save 0 untagged kept -> ""
    HGET zc:k:block d -> "new"
    EVAL @magento_clean 2 P1 P2 -> 1
    HGET zc:k:block d; HGET zc:k:page d; HGET zc:k:untagged d -> null, null, "kept"
    SSCAN zc:ti:ALL 0 COUNT 500 -> ["block", "page"]
    EVAL @magento_collect 3 zc:k:page zc:ti:ALL zc:ids page 0 -> 0
    SINTER zc:ti:ALL -> ["block"]
"""
REPLAYS["magento_cache_without_lua"] = r"""
    HGET zc:k:a t -> null
    MULTI; HMSET zc:k:a d html t P1; EXPIRE zc:k:a 600; SADD zc:tags P1; SADD zc:ti:P1 a; EXEC -> ~\["OK", 1, 1, 1]
    HGET zc:k:a d -> "html"
    SUNION zc:ti:P1 zc:ti:P2 -> ["a"]
    MULTI; UNLINK zc:k:a; UNLINK zc:ti:P1 zc:ti:P2; SREM zc:tags P1 P2; EXEC -> ~\[1, 1, 1]
    HGET zc:k:a d -> null
"""

# MediaWiki's RedisLockManager at commit 4d136c65. The real key is only the end of each name in KEYS.

MEDIAWIKI_LOCK = """
    local me, refused = ARGV[1], {}
    local function each_file(visit)
        for k = 1, #KEYS do
            if visit(select(3, string.find(KEYS[k], ':(%u+):(%w+)$'))) == false then table.insert(refused, KEYS[k]) end
        end
        return refused
    end
"""
SCRIPTS["mediawiki_lock"] = MEDIAWIKI_LOCK + """
    local now = tonumber(ARGV[2])
    each_file(function(mode, file)
        for _, holder in ipairs(redis.call('hKeys', file)) do
            local is_rival = holder:sub(4) ~= me
            if is_rival and now > tonumber(redis.call('hGet', file, holder)) then redis.call('hDel', file, holder)
            elseif is_rival and mode .. holder:sub(1, 2) ~= 'SHSH' then return false end
        end
    end)
    return refused[1] and refused or each_file(function(mode, file)
        redis.call('hSet', file, mode .. ':' .. me, now + 60)
        redis.call('expire', file, 7200)
    end)
"""
SCRIPTS["mediawiki_unlock"] = MEDIAWIKI_LOCK + """
    return each_file(function(mode, file)
        if redis.call('hDel', file, mode .. ':' .. me) == 0 then return false end
        return redis.call('hLen', file) > 0 or redis.call('del', file)
    end)
"""
REPLAYS["mediawiki_lock_manager"] = """
    EVAL @mediawiki_lock 2 locks:EX:a locks:SH:b ada 1000 -> []
    EVALSHA #mediawiki_lock 2 locks:SH:a locks:SH:b bob 1000 -> ["locks:SH:a"]
    EVALSHA #mediawiki_lock 1 locks:SH:b bob 1000 -> []
    EVAL @mediawiki_unlock 2 locks:EX:a locks:SH:b ada -> []
    EVALSHA #mediawiki_lock 2 locks:EX:a locks:EX:b eve 1000 -> ["locks:EX:b"]
    EVALSHA #mediawiki_lock 2 locks:EX:a locks:EX:b eve 2000 -> []
    EVALSHA #mediawiki_unlock 1 locks:SH:b bob -> ["locks:SH:b"]
"""

# WordPress's Redis Object Cache 2.6. Its flush turns the cursor into a Lua number.

SCRIPTS["wordpress_flush"] = """
    local cursor, count = nil, 0
    while cursor ~= 0 do
        local position, keys = unpack(redis.call('SCAN', cursor or 0, 'MATCH', 'wp:posts:*'))
        for k = 1, #keys do redis.call('DEL', keys[k]) end
        cursor, count = tonumber(position), count + #keys
    end
    return count
"""
HANDSHAKES["wordpress_cache"] = 'PING; INFO -> ~^"PONG".*redis_version:'
REPLAYS["wordpress_cache"] = """
    SET wp:posts:1 a; SETEX wp:posts:2 600 b; SET wp:users:1 c NX EX 600 -> "OK", "OK", "OK"
    EVAL @wordpress_flush 0 -> 2
    MGET wp:posts:1 wp:posts:2 wp:users:1 -> [null, null, "c"]
    FLUSHDB -> "OK"
    GET wp:users:1 -> null
"""

# Rails 8.1: RedisCacheStore

REPLAYS["rails_cache"] = """
    SET app:a 1 PX 600000; SET app:b 2 -> "OK", "OK"
    SET app:a 3 PX 600000 NX -> null
    MGET app:a app:b app:c -> ["1", "2", null]
    INFO server -> ~redis_version:[7-9]
    INCRBY hits 2; EXPIRE hits 600 NX -> 2, 1
    INCRBY hits -1; EXPIRE hits 600 NX -> 1, 0
    SCAN 0 MATCH app:* COUNT 1000 -> ["app:a", "app:b"]
    UNLINK app:a app:b -> 2
    FLUSHDB -> "OK"
    GET hits -> null
"""

# Spring Data Redis 4.1, Spring Session 4.1 and Spring Cloud Gateway 5.0

REPLAYS["spring_cache"] = """
    SET users::1 ada PX 600000 -> "OK"
    SETNX users::2 bob -> 1
    GETEX users::1 PX 600000 -> "ada"
    SET users~lock '' NX -> "OK"
    EXISTS users~lock -> 1
    KEYS users::* -> ["users::1", "users::2"]
    DEL users::1 users::2 -> 2
    DEL users~lock -> 1
    GET users::1 -> null
"""
REPLAYS["spring_session"] = """
    HMSET sessions:old sessionAttr:user ada -> "OK"
    PEXPIREAT sessions:old 4000000000000 -> 1
    EXISTS sessions:old -> 1
    RENAME sessions:old sessions:new -> "OK"
    HGETALL sessions:old; HGETALL sessions:new -> [], ["sessionAttr:user", "ada"]
    DEL sessions:new -> 1
"""

SCRIPTS["spring_bucket"] = """
    redis.replicate_commands()
    local per_second, burst, cost, second = ARGV[1], ARGV[2], tonumber(ARGV[4]), redis.call('TIME')[1]
    local level, since = redis.call('GET', KEYS[1]) or burst, redis.call('GET', KEYS[2]) or 0
    level = math.min(level + per_second * math.max(second - since, 0), burst)
    local granted = cost <= level and 1 or 0
    local state = {level - granted * cost, second}
    for k = 1, 2 do redis.call('SETEX', KEYS[k], math.floor(2 * burst / per_second), state[k]) end
    return {granted, state[1]}
"""
REPLAYS["spring_gateway_rate_limiter"] = r"""
    EVAL @spring_bucket 2 {route.ada}.tokens {route.ada}.timestamp 1 1000 '' 400 -> [1, 600]
    EVALSHA #spring_bucket 2 {route.ada}.tokens {route.ada}.timestamp 1 1000 '' 400 -> ~\[1, 2\d\d]
    EVALSHA #spring_bucket 2 {route.ada}.tokens {route.ada}.timestamp 1 1000 '' 400 -> ~\[0, 2\d\d]
"""

# ASP.NET Core's RedisCache at commit be5f00bc, over StackExchange.Redis 3.1 with `$SUBSCRIBE=`

HANDSHAKES["dotnet_cache"] = r"""
    HELLO 3 SETNAME web -> ~"proto", 3.*"mode", "standalone", "role", "master"
    CLIENT SETNAME web; CLIENT SETINFO lib-name SE.Redis; CLIENT ID -> ~^"OK", .*, \d+$
    CONFIG GET timeout; CONFIG GET replica-read-only; CONFIG GET databases -> ~"timeout", "0".*"databases", "16"
    SENTINEL MASTERS -> ~^"-ERR
    INFO replication; INFO server -> ~role:master.*redis_mode:standalone
    CLUSTER NODES -> ~^"-ERR
    GET __Booksleeve_TieBreak; ECHO id -> null, "id"
"""
REPLAYS["dotnet_cache"] = """
    HMSET page absexp -1 sldexp 6000000000 data html; EXPIRE page 600 -> "OK", 1
    HMGET page absexp sldexp data -> ["-1", "6000000000", "html"]
    EXPIRE page 600 -> 1
    UNLINK page -> 1
    HMGET page absexp sldexp data -> [null, null, null]
"""

# rueidis 1.0.76 with `DisableCache`. It takes a server as standalone if the error mentions a cluster.

HANDSHAKES["rueidis"] = """
    HELLO 3; CLIENT SETINFO LIB-NAME rueidis; CLIENT SETINFO LIB-VER 1.0.76 -> ~"proto", 3
    CLUSTER SLOTS -> ~^"-ERR.*cluster
"""
REPLAYS["rueidis"] = """
    SET a 1 EX 600 -> "OK"
    GET a; GET b; PING -> "1", null, "PONG"
"""

# bsm/redislock 0.10

SCRIPTS["redislock_obtain"] = """
    local value, length, millis = unpack(ARGV)
    local flat = {}
    for k = 1, #KEYS do flat[2 * k - 1], flat[2 * k] = KEYS[k], value end
    if redis.call('MSETNX', unpack(flat)) == 0 then
        for k = 1, #KEYS do
            if value:sub(1, length) ~= redis.call('GETRANGE', KEYS[k], 0, length - 1) then return false end
        end
        redis.call('MSET', unpack(flat))
    end
    for k = 1, #KEYS do redis.call('PEXPIRE', KEYS[k], millis) end
    return redis.status_reply('OK')
"""
IF_HELD = """
    for _, holder in ipairs(redis.call('MGET', unpack(KEYS))) do
        if holder ~= ARGV[1] then return false end
    end
    %s
    return redis.status_reply('OK')
"""
SCRIPTS["redislock_refresh"] = IF_HELD % "for k = 1, #KEYS do redis.call('PEXPIRE', KEYS[k], ARGV[2]) end"
SCRIPTS["redislock_release"] = IF_HELD % "redis.call('DEL', unpack(KEYS))"
REDISLOCK = REPLAYS["redislock_on_one_key"] = """
    EVAL @redislock_obtain 1 job ada 3 600000 -> "OK"
    EVALSHA #redislock_obtain 1 job bob 3 600000 -> null
    EVALSHA #redislock_obtain 1 job ada+note 3 600000 -> "OK"
    EVAL @redislock_refresh 1 job ada+note 900000 -> "OK"
    EVAL @redislock_release 1 job bob -> null
    EVALSHA #redislock_release 1 job ada+note -> "OK"
    EVALSHA #redislock_obtain 1 job bob 3 600000 -> "OK"
"""
REPLAYS["redislock_on_two_keys"] = REDISLOCK.replace("1 job", "2 job file")

# @trieb.work/nextjs-turbo-redis-cache 1.18 subscribes as it starts.

REPLAYS["nextjs_turbo_cache"] = 'SUBSCRIBE __keyevent@0__:evicted -> ["subscribe", "__keyevent@0__:evicted", 1]'

# The position of the cursor in each kind of scan.
CURSORS = {"SCAN": 1, "SSCAN": 2, "ZSCAN": 2}
UNORDERED = {"KEYS", "SINTER", "SUNION"}


class Connection:
    """Unlike a client library, it sends nothing of its own and leaves replies as they are."""

    def __init__(self, address):
        with socket.create_connection(address.rsplit(":", 1), timeout=30) as stream:
            self.stream = stream.makefile("rwb")

    def pipeline(self, commands):
        for words in commands:
            self.stream.write(b"*%d\r\n" % len(words))
            self.stream.writelines(b"$%d\r\n%b\r\n" % (len(word), word) for word in map(str.encode, words))
        self.stream.flush()
        return [self.read() for _ in commands]

    def read(self):
        line = self.stream.readline().decode().removesuffix("\r\n")
        match line[:1], line[1:]:
            case ("_", _) | ("$" | "*", "-1"):
                return None
            case "+", status:
                return status
            case "-", _:
                return line
            case ":", number:
                return int(number)
            case "$" | "=", length:
                return self.stream.read(int(length) + 2)[:-2].decode()
            case "*", length:
                return [self.read() for _ in range(int(length))]
            case "%", pairs:
                return [self.read() for _ in range(2 * int(pairs))]
        raise ConnectionError(f"{line!r} is not a reply")

    def complete(self, words, reply):
        """Finishes a scan, and sorts a reply whose order is arbitrary."""
        if not isinstance(reply, list):
            return reply
        if words[0] not in CURSORS:
            return sorted(reply) if words[0] in UNORDERED else reply
        cursor, found = reply
        while cursor != "0":
            words[CURSORS[words[0]]] = cursor
            [(cursor, page)] = self.pipeline([words])
            found += page
        return sorted(set(found))

    def check(self, line):
        sent, expected = line.split(" -> ")
        commands = [[part for word in shlex.split(command) for part in expand(word)] for command in sent.split(";")]
        actual = json.dumps(list(map(self.complete, commands, self.pipeline(commands))))[1:-1]
        matches = re.search(expected[1:], actual) if expected.startswith("~") else actual == expected
        assert matches, f"{line.strip()}, but got {actual}"


def expand(word):
    if word.startswith("@"):
        return [SCRIPTS[word[1:]]]
    if word.startswith("#"):
        return [hashlib.sha1(SCRIPTS[word[1:]].encode()).hexdigest()]
    if series := re.fullmatch(r"(.*)<(\d+)\.\.(\d+)>", word):
        return [f"{series[1]}{number}" for number in range(int(series[2]), int(series[3]) + 1)]
    return [word]


def replay(name):
    nodes = [Connection(address) for address in sys.argv[1:]]
    nodes[0].check('FLUSHALL; SCRIPT FLUSH -> "OK", "OK"')
    for node, line in itertools.product(nodes, HANDSHAKES.get(name, "").strip().splitlines()):
        node.check(line)
    for node, line in zip(itertools.cycle(nodes), REPLAYS[name].strip().splitlines()):
        node.check(line)


print(f"1..{len(REPLAYS)}")
for number, name in enumerate(REPLAYS, 1):
    try:
        replay(name)
        print(f"ok {number} replay_{name}")
    except (AssertionError, OSError) as error:
        print(f"not ok {number} replay_{name}\n{error}")

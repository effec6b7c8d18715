//! The steps of a lock, each as one script that nothing can come between. `docs/locks.md` names the commands that they need.

/// Takes a lock. `KEYS`: the lock, the counter of fences, the queue by arrival, its places by their ends, the note for the next holder;
/// `ARGV`: what the token begins with, the ttl, how long a place lasts (0: none is wanted), the note and how long it is kept, all times in
/// milliseconds. It answers 1, the fence and the note of the holder before, or 0 and how long nothing changes if nobody does anything. It may
/// be asked again after an answer that was lost; the note is lost with it.
pub(super) const ACQUIRE: &str = "\
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local token = redis.call('GET', KEYS[1])
if token and string.sub(token, 1, #ARGV[1]) == ARGV[1] then
  redis.call('PEXPIRE', KEYS[1], ARGV[2])
  return {1, string.sub(token, #ARGV[1] + 1), ''}
end
for _, gone in ipairs(redis.call('ZRANGEBYSCORE', KEYS[4], '-inf', now)) do
  redis.call('ZREM', KEYS[3], gone)
  redis.call('ZREM', KEYS[4], gone)
end
local first = redis.call('ZRANGE', KEYS[3], 0, 0)[1]
local left = redis.call('PTTL', KEYS[1])
if left == -2 and first and first ~= ARGV[1] then
  left = redis.call('ZSCORE', KEYS[4], first) - now
end
if left ~= -2 then
  if ARGV[3] ~= '0' then
    if not redis.call('ZSCORE', KEYS[3], ARGV[1]) then
      redis.call('ZADD', KEYS[3], redis.call('INCR', KEYS[2]), ARGV[1])
    end
    redis.call('ZADD', KEYS[4], now + ARGV[3], ARGV[1])
    redis.call('PEXPIRE', KEYS[3], ARGV[3])
    redis.call('PEXPIRE', KEYS[4], ARGV[3])
  end
  return {0, string.format('%.0f', left), ''}
end
redis.call('ZREM', KEYS[3], ARGV[1])
redis.call('ZREM', KEYS[4], ARGV[1])
local fence = (now - 1735689600000) * 4096
local last = tonumber(redis.call('GET', KEYS[2]) or '0')
if fence <= last then
  fence = last + 1
end
fence = string.format('%.0f', fence)
redis.call('SET', KEYS[2], fence)
redis.call('SET', KEYS[1], ARGV[1] .. fence, 'PX', ARGV[2], 'NX')
local note = redis.call('GET', KEYS[5]) or ''
if ARGV[4] ~= '' then
  redis.call('SET', KEYS[5], ARGV[4], 'PX', ARGV[5])
end
return {1, fence, note}";

/// Has a lock last longer. `KEYS`: the lock; `ARGV`: the token, the ttl.
pub(super) const RENEW: &str = "\
if redis.call('GET', KEYS[1]) == ARGV[1] then
  return redis.call('PEXPIRE', KEYS[1], ARGV[2])
end
return 0";

/// Frees a lock and tells the clients that wait, if the user has the right to: Redis 7 gives none for any channel unasked. `KEYS`: the lock; `ARGV`: the token, the channel, the lock's name.
pub(super) const RELEASE: &str = "\
if redis.call('GET', KEYS[1]) == ARGV[1] then
  redis.call('DEL', KEYS[1])
  redis.pcall('PUBLISH', ARGV[2], ARGV[3])
  return 1
end
return 0";

/// Gives up a place, and the lock if a request without an answer has taken it. `KEYS`: the lock, the queue, its places; `ARGV`: what
/// the token begins with, the channel, the lock's name.
pub(super) const CANCEL: &str = "\
redis.call('ZREM', KEYS[2], ARGV[1])
redis.call('ZREM', KEYS[3], ARGV[1])
local token = redis.call('GET', KEYS[1])
if token and string.sub(token, 1, #ARGV[1]) == ARGV[1] then
  redis.call('DEL', KEYS[1])
  token = false
end
if not token then
  redis.pcall('PUBLISH', ARGV[2], ARGV[3])
end
return 0";

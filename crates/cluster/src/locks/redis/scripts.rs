//! Lua scripts that make each lock operation atomic. `docs/reference/locks.md` lists the commands they need.

/// Acquires a lock, or joins its queue. All times are in milliseconds.
///
/// - `KEYS`: lock, fence counter, waiters by arrival, waiters by expiry, note for the next holder.
/// - `ARGV`: token prefix, lock TTL, queue entry TTL (0 to not queue), note, note TTL, this node's highest fence.
///
/// Returns 1, the fence and the previous holder's note on success. Otherwise returns 0 and the time until the lock or
/// the first waiter expires. Retrying after a lost response is safe, but does not return the note again.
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
local last = math.max(tonumber(redis.call('GET', KEYS[2]) or '0'), tonumber(ARGV[6]))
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

/// Extends a lock if the token still holds it. `KEYS`: lock. `ARGV`: token, TTL.
pub(super) const RENEW: &str = "\
if redis.call('GET', KEYS[1]) == ARGV[1] then
  return redis.call('PEXPIRE', KEYS[1], ARGV[2])
end
return 0";

/// Releases a lock and notifies waiters. The notification is best effort, because Redis 7 denies channel access by
/// default.
///
/// `KEYS`: lock. `ARGV`: token, channel, lock name.
pub(super) const RELEASE: &str = "\
if redis.call('GET', KEYS[1]) == ARGV[1] then
  redis.call('DEL', KEYS[1])
  redis.pcall('PUBLISH', ARGV[2], ARGV[3])
  return 1
end
return 0";

/// Leaves the queue, and releases the lock if it was acquired by a request whose response was lost.
///
/// `KEYS`: lock, waiters by arrival, waiters by expiry. `ARGV`: token prefix, channel, lock name.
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

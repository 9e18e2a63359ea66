#!lua flags=allow-oom
-- The atomic operations on a consumer group. They also run when Redis is full, because only consuming frees it.

-- `former_state` belongs to the group that wrote the bookmark, which is usually this one.
local stream, lease, state, former_state = unpack(KEYS)
local operation, group, consumer, epoch, hold = unpack(ARGV, 1, 5)
local FIRST_ARGUMENT = 6
local START = '0-0'
local BEYOND_ALL = '18446744073709551615-0'
-- A consumer that never reads. Redis gives a group no identity, but a recreated one has no consumers.
local MARKER = 'handstamp'
local ABANDONED_AFTER_MS = 3600 * 1000
-- Less than the 30 seconds after which the database counts a queue as unreported, so that a crash never looks like a copy.
local LIVE_MS = 15 * 1000
-- Bounds how long one read blocks the server.
local MAX_CLAIMS = 1000
local MAX_CHUNK = 32
-- More than any worker holds.
local MAX_PENDING = 100000

local function to_map(list)
  local map = {}
  for i = 1, #list, 2 do map[list[i]] = list[i + 1] end
  return map
end

local function entry_at(id) return redis.call('XRANGE', stream, id, id)[1] end

local function first_id()
  local entry = redis.call('XRANGE', stream, '-', '+', 'COUNT', 1)[1]
  return entry and entry[1]
end

-- Compares ids as text, because Lua's numbers lack the precision.
local function precedes(id, other)
  local function pad(text)
    return (text:gsub('%d+', function(digits) return ('0'):rep(20 - #digits) .. digits end))
  end
  return pad(id) < pad(other)
end

local function group_info()
  if redis.call('EXISTS', stream) == 0 then return nil end
  for _, list in ipairs(redis.call('XINFO', 'GROUPS', stream)) do
    local info = to_map(list)
    if info.name == group then return info end
  end
end

-- Returns how many unread entries were deleted since the last call, given that `count` entries after `from` were just
-- read. Redis's own `entries-read` skips deleted entries, so `state` counts the entries that the group has passed.
local function count_lost(from, count)
  local position = group_info()['last-delivered-id']
  local info = to_map(redis.call('XINFO', 'STREAM', stream))
  local saved = redis.call('HMGET', state, 'position', 'passed')
  -- Another position means that an operator or another client has moved the group.
  local expected = saved[1] == from and tonumber(saved[2]) + count or nil
  local passed = expected
  if #redis.call('XRANGE', stream, '(' .. position, '+', 'COUNT', 1) == 0 then
    passed = info['entries-added']
  elseif #redis.call('XRANGE', stream, '-', from, 'COUNT', 1) == 0 then
    passed = math.max(expected or 0, info['entries-added'] - info.length + count)
  end
  if passed and (position ~= saved[1] or passed ~= tonumber(saved[2])) then
    redis.call('HSET', state, 'position', position, 'passed', passed)
  end
  return expected and math.max(0, passed - expected) or 0, position
end

-- Lets other consumers claim the entries of `name` at once.
local function release(name)
  if redis.call('GET', lease) == name then redis.call('DEL', lease) end
  local pending = redis.call('XPENDING', stream, group, '-', '+', MAX_PENDING, name)
  for _, entry in ipairs(pending) do
    -- XCLAIM would silently drop a trimmed entry.
    if entry_at(entry[1]) then
      redis.call('XCLAIM', stream, group, name, 0, entry[1], 'TIME', 1, 'JUSTID')
    end
  end
  -- DELCONSUMER drops a consumer's pending entries permanently.
  if #pending == 0 then redis.call('XGROUP', 'DELCONSUMER', stream, group, name) end
end

-- Tells an entry from one with the same id in a recreated stream.
local function fingerprint(id)
  local entry = entry_at(id)
  return entry and redis.sha1hex(table.concat(entry[2], '\0'))
end

-- Returns a consumer of the group, if it exists.
local function consumer_info(name)
  for _, list in ipairs(redis.call('XINFO', 'CONSUMERS', stream, group)) do
    local other = to_map(list)
    if other.name == name then return other end
  end
end

-- Returns whether workers have read this very group. A clean-up of idle consumers can remove the marker.
local function has_own_consumer()
  for _, list in ipairs(redis.call('XINFO', 'CONSUMERS', stream, group)) do
    local name = to_map(list).name
    if name == MARKER or name:find('^handstamp%-') then return true end
  end
end

-- Returns whether a consumer has been heard from within its hold.
local function is_alive(name)
  local other = consumer_info(name)
  return other and other.idle < tonumber(hold)
end

-- Returns the id after which a bookmark resumes, or START if no entry of this stream is known to be processed.
local function locate(resume, anchor, anchor_fingerprint, passed)
  if #redis.call('XRANGE', stream, '-', anchor, 'COUNT', 1) == 0 then return START end
  local found = fingerprint(anchor)
  if found then return found == anchor_fingerprint and resume or START end
  -- XDEL and trimming with ACKED can remove the entry and leave earlier ones. But another stream lacks it too, so this
  -- server must show that it gave the bookmark. Earlier versions record only the position.
  local issued, position, oldest = unpack(redis.call('HMGET', former_state, 'bookmark', 'position', 'oldest'))
  if precedes(issued or START, resume) and precedes(position or START, resume) then return START end
  -- A stream never gains older entries, so one that has was renamed or copied to this key.
  if oldest and precedes(first_id(), oldest) then return START end
  local log = to_map(redis.call('XINFO', 'STREAM', stream))
  local may_be_deleted = anchor_fingerprint == '' or log['entries-added'] > log.length
  -- A recreated stream counts its entries from zero.
  if passed and log['entries-added'] < tonumber(passed) then return START end
  return may_be_deleted and not precedes(log['last-generated-id'], anchor) and resume or START
end

local function acknowledge_up_to(id)
  for _, entry in ipairs(redis.call('XPENDING', stream, group, '-', id, MAX_PENDING)) do
    redis.call('XACK', stream, group, entry[1])
  end
end

-- Puts the group at a bookmark's `start`. The former group had passed `passed` entries.
local function move(start, passed)
  redis.call('XGROUP', 'SETID', stream, group, start)
  local log = to_map(redis.call('XINFO', 'STREAM', stream))
  redis.call('HSET', state, 'reread', log['last-generated-id'], 'bookmark', start)
  if passed and start == START and log['entries-added'] - log.length > tonumber(passed) then
    -- The first read reports the difference.
    redis.call('HSET', state, 'position', START, 'passed', passed)
  else
    redis.call('HSET', state, 'position', '')
    count_lost(start, 0)
  end
end

-- Returns whether a worker other than this one has been heard from lately.
local function has_live_worker(predecessor)
  for _, list in ipairs(redis.call('XINFO', 'CONSUMERS', stream, group)) do
    local other = to_map(list)
    if other.name:find('^handstamp%-') and other.name ~= predecessor and other.idle < LIVE_MS then return true end
  end
end

-- Moves the group back to `resume` if it has acknowledged a later entry, whose effects the database may have lost.
-- Returns true instead if `is_occupied` forbids that.
local function rewind(resume, is_occupied)
  local position, pending = group_info()['last-delivered-id'], {}
  if not precedes(resume, position) then return end
  -- A trimmed entry stays pending, so that a read reports its loss.
  for _, entry in ipairs(redis.call('XPENDING', stream, group, '(' .. resume, '+', MAX_PENDING)) do
    if entry_at(entry[1]) then pending[#pending + 1] = entry[1] end
  end
  if #redis.call('XRANGE', stream, '(' .. resume, position, 'COUNT', #pending + 1) <= #pending then return end
  if is_occupied then return true end
  -- Pending entries would be claimed first, out of order.
  for _, id in ipairs(pending) do redis.call('XACK', stream, group, id) end
  move(resume)
  -- Other workers must reopen, to learn which entries they read again.
  redis.call('HSET', state, 'epoch', consumer)
  local earlier = redis.call('HGET', state, 'delivered') or START
  if precedes(earlier, position) then redis.call('HSET', state, 'delivered', position) end
end

-- Reads nothing, which shows that this consumer is alive. Before Redis 7.2, finding no new entry does not.
local function show_life() redis.call('XREADGROUP', 'GROUP', group, consumer, 'COUNT', 1, 'STREAMS', stream, BEYOND_ALL) end

local operations = {}

-- Returns the epoch, which changes when the group is recreated, or nil if the stream is missing.
--
-- The bookmark says where reading continues. Only a group that workers have read before keeps its own position, and not
-- even that one if another group has overtaken it since, or if it is ahead and no worker accounts for that.
function operations.open()
  local start, creates_stream, predecessor, rereads, went_back, resume, anchor, anchor_fingerprint =
    unpack(ARGV, FIRST_ARGUMENT)
  if creates_stream == '0' and redis.call('EXISTS', stream) == 0 then return nil end
  local info = group_info()
  local known, marked = unpack(redis.call('HMGET', state, 'epoch', 'marked'))
  local passed = redis.call('HGET', former_state, 'passed')
  -- A group that only 0.1.2 has read has no marker.
  if not info or (marked or not known) and not has_own_consumer() then
    -- If the group has existed before, every entry may be new.
    if not info then redis.call('XGROUP', 'CREATE', stream, group, known and START or start, 'MKSTREAM') end
    local bookmark = anchor and locate(resume, anchor, anchor_fingerprint, passed)
    redis.call('DEL', state, lease)
    if anchor then
      -- Those after the bookmark are read again.
      acknowledge_up_to('+')
      move(bookmark, passed)
    end
  elseif anchor and former_state ~= state then
    local bookmark = locate(resume, anchor, anchor_fingerprint, passed)
    acknowledge_up_to(bookmark)
    local earlier = redis.call('XRANGE', stream, '-', info['last-delivered-id'], 'COUNT', 1)
    -- START moves a group back unless the stream has nothing before it.
    if precedes(info['last-delivered-id'], resume) and (bookmark ~= START or #earlier == 0) then move(bookmark, passed) end
  elseif anchor and (rereads == '1' or not has_live_worker(predecessor)) then
    -- A bookmark that is not of this stream says nothing about the entries before it.
    local is_trimmed = #redis.call('XRANGE', stream, '-', anchor, 'COUNT', 1) == 0
    local is_own = is_trimmed or locate(resume, anchor, anchor_fingerprint, passed) == resume
    if is_own and rewind(resume, went_back == '0' and has_live_worker(predecessor)) then
      return redis.error_reply('OCCUPIED the group has other readers')
    end
  end
  redis.call('XGROUP', 'CREATECONSUMER', stream, group, MARKER)
  redis.call('HSET', state, 'marked', 1)
  if redis.call('HSETNX', state, 'epoch', consumer) == 1 and not anchor then
    count_lost(group_info()['last-delivered-id'], 0)
  end
  if predecessor ~= '' then release(predecessor) end
  for _, list in ipairs(redis.call('XINFO', 'CONSUMERS', stream, group)) do
    local other = to_map(list)
    if other.pending == 0 and other.idle > ABANDONED_AFTER_MS and other.name:find('^handstamp%-') then
      redis.call('XGROUP', 'DELCONSUMER', stream, group, other.name)
    end
  end
  return redis.call('HGET', state, 'epoch')
end

-- Claims pending entries from `cursor` on, then reads new ones. Returns nil if another consumer has the lease.
function operations.read()
  local ordered, room, bytes, cursor, takes_over = unpack(ARGV, FIRST_ARGUMENT)
  room, bytes, takes_over = tonumber(room), tonumber(bytes), takes_over == '1'
  if ordered == '1' then
    local holder = redis.call('GET', lease)
    if holder and holder ~= consumer then return nil end
    if not holder then cursor, takes_over = START, true end
    redis.call('SET', lease, consumer, 'PX', hold)
  end

  local entries, largest, lost = {}, 1, 0
  local function has_room() return #entries < room and bytes > 0 end
  -- Redis cannot limit a reply's bytes, so chunks grow only while the entries are small.
  local function chunk() return math.min(room - #entries, #entries + 1, MAX_CHUNK, math.ceil(bytes / largest)) end
  local function add(found)
    for _, entry in ipairs(found) do
      local size = 0
      for _, text in ipairs(entry[2]) do size = size + #text end
      entries[#entries + 1], bytes, largest = entry, bytes - size, math.max(largest, size)
    end
  end

  -- XAUTOCLAIM would drop a trimmed entry that a worker still holds.
  if cursor ~= '' then
    local limit, alive = math.min(room, MAX_CLAIMS), { [consumer] = true }
    local pending = redis.call('XPENDING', stream, group, 'IDLE', takes_over and 0 or hold, '(' .. cursor, '+', limit)
    local is_complete = #pending < limit
    for _, found in ipairs(pending) do
      if not has_room() then is_complete = false break end
      local id, owner = found[1], found[2]
      if entry_at(id) then
        add(redis.call('XCLAIM', stream, group, consumer, 0, id))
      else
        if alive[owner] == nil then alive[owner] = not takes_over and is_alive(owner) or false end
        if not alive[owner] then lost = lost + redis.call('XACK', stream, group, id) end
      end
      cursor = id
    end
    if is_complete then cursor, takes_over = '', false end
  end
  local claimed, from = #entries, group_info()['last-delivered-id']
  while cursor == '' and has_room() do
    local reply = redis.call('XREADGROUP', 'GROUP', group, consumer, 'COUNT', chunk(), 'STREAMS', stream, '>')
    if not reply then break end
    add(reply[1][2])
  end
  if #entries == 0 then show_life() end
  local unread_lost, position = count_lost(from, #entries - claimed)
  return { entries, claimed, lost + unread_lost, position, cursor, takes_over and 1 or 0 }
end

function operations.acknowledge()
  return redis.call('XACK', stream, group, unpack(ARGV, FIRST_ARGUMENT))
end

-- Returns, for each id, whether this consumer still holds it.
function operations.extend()
  if redis.call('GET', lease) == consumer then redis.call('PEXPIRE', lease, hold) end
  -- All its entries may be trimmed.
  show_life()
  local held = {}
  for i = FIRST_ARGUMENT, #ARGV do
    local id = ARGV[i]
    -- XCLAIM would take the entry back from a new owner, and silently drop a trimmed one.
    local owned = #redis.call('XPENDING', stream, group, id, id, 1, consumer)
    if owned == 1 and entry_at(id) then
      redis.call('XCLAIM', stream, group, consumer, 0, id, 'JUSTID')
    end
    held[#held + 1] = owned
  end
  return held
end

-- Returns the newest id, and the oldest pending and unread ones.
function operations.progress()
  local unread = redis.call('XRANGE', stream, '(' .. group_info()['last-delivered-id'], '+', 'COUNT', 1)[1]
  local pending = redis.call('XPENDING', stream, group, '-', '+', 1)[1]
  local newest = to_map(redis.call('XINFO', 'STREAM', stream))['last-generated-id']
  local unfinished = {}
  for _, entry in pairs({ unread, pending }) do unfinished[#unfinished + 1] = entry[1] end
  return { newest, unfinished }
end

-- Returns the number of unread entries, and the entry at which to resume: the oldest pending one, or else the last read.
function operations.backlog()
  local info = group_info()
  local position, unread = info['last-delivered-id'], 0
  if #redis.call('XRANGE', stream, '(' .. position, '+', 'COUNT', 1) > 0 then
    -- Redis has no lag after a deletion, and counts trimmed entries.
    local length = redis.call('XLEN', stream)
    unread = math.max(1, math.min(info.lag or length, length))
  end
  local pending = redis.call('XPENDING', stream, group, '-', '+', 1)[1]
  local anchor = pending and pending[1] or position
  redis.call('HSET', state, 'bookmark', anchor, 'oldest', first_id() or anchor)
  return { unread, anchor, pending and 1 or 0, fingerprint(anchor) or '' }
end

-- Returns the last id that may have been acknowledged before the group was moved, and the last one that it had delivered.
function operations.reread()
  local reread, delivered = unpack(redis.call('HMGET', state, 'reread', 'delivered'))
  return { reread or START, delivered or START }
end

function operations.close() release(consumer) end

if operation ~= 'open' then
  local info = group_info()
  if not info or info.consumers == 0 or redis.call('HGET', state, 'epoch') ~= epoch then
    return redis.error_reply('NOGROUP the stream or its consumer group was deleted')
  end
end
return operations[operation]()

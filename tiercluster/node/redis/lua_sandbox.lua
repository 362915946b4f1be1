-- What a script sees, and what each thing costs; lua_sandbox.py runs this anew for every script.
--
-- Work is counted in estimated nanoseconds: instructions by a hook, the long ones among them by the
-- meters of lua_compiler.py, and library functions here. Scripts get a function of Lua's own only if
-- it takes no longer than a pass over the memory in use, which every call pays for.
-- No function in this file has more than two parameters before `...`: see lua_compiler.py.

local python_command, python_sha1, MAX_MEMORY_BYTES, MAX_DEPTH, MAX_ERROR_BYTES,
  PASS_NS, COPY_NS, WORD_NS = ...

local INSTRUCTION_NS, HOOK_INSTRUCTIONS = 10, 1000
local READ_NS = 10 -- for each byte that is compared, read as a number, or built one by one
local NUMBER_NS = 1500 -- to write a number
local METER_NS = 100 -- for the call of a meter
local FUNCTION_NS = 200 -- for each argument of a library function
local ERROR_NS, ERROR_PASSES = 2000, 20 -- to name a variable, Lua reads the function from its start
local COLLISION_NS = 2 -- for each pair of keys
local PIECE_BYTES = 4096 -- the library builds a long string from short ones

collectgarbage("stop")

local error, gcinfo, next, pcall, select, tonumber, tostring, type, unpack =
  error, gcinfo, next, pcall, select, tonumber, tostring, type, unpack
local find, format, gsub, match, sub =
  string.find, string.format, string.gsub, string.match, string.sub

-- --- work and memory -----------------------------------------------------------------------------

local spent, allowed, start_kib = 0, 0, 0 -- the first two since the last command
local stopped -- why the script is being ended; no pcall catches that

local function stop(why)
  stopped = why
  debug.sethook()
  error(why, 0)
end

local function spend(ns)
  spent = spent + ns
  if spent > allowed then stop("work") end
end

local function pass(times)
  local used = (gcinfo() - start_kib) * 1024
  if used > MAX_MEMORY_BYTES then stop("memory") end
  spent = spent + times * used * PASS_NS
  if spent > allowed then stop("work") end
end

-- A script may ask for any amount, also a negative one or NaN.
local function amount(value)
  value = tonumber(value) or 0
  return math.abs(value) < 2 ^ 53 and math.abs(value) or 2 ^ 53
end

local function build(size)
  spend(size * READ_NS)
  pass(size / PIECE_BYTES)
end

-- Lua builds a table anew when it has no room for a key, and that takes quadratic time if its keys
-- collide. A table that only grows does so seldom. But each nil can make it happen once more.
local stores = 0
local function store(value)
  stores = stores + 1
  pass(value == nil and 8 or 2)
  if value == nil then spend(stores ^ 2 * COLLISION_NS) end
end

local function after_failure(problem)
  if stopped then error(stopped, 0) end
  if problem == "not enough memory" then stop("memory") end
  spend(ERROR_NS)
  pass(ERROR_PASSES)
end

-- --- Lua's library -------------------------------------------------------------------------------

local function refuse_change()
  error("Attempt to modify a readonly table", 2)
end

local function unavailable(name, advice)
  return "'" .. name .. "' is not available in tiercluster's scripts" .. (advice or "")
end

local function results_of(name, is_done, ...)
  if is_done then return ... end
  local problem = ...
  after_failure(problem)
  if type(problem) ~= "string" then error(problem, 0) end
  local is_passed_on = name == "sort" or name == "rawset" -- these errors are not the library's own
  if is_passed_on and not find(problem, "^bad argument") then error(problem, 0) end
  error(gsub(problem, "'%?'", "'" .. name .. "'", 1), 3)
end

-- A function that pays for reading its arguments, and then what `cost` makes of them.
local function metered(name, original, cost, is_first_unread)
  return function(...)
    local arguments, count = {...}, select("#", ...)
    spend(count * FUNCTION_NS)
    for i = is_first_unread and 2 or 1, count do
      if type(arguments[i]) == "string" then spend(#arguments[i] * READ_NS) end
    end
    if cost then cost(...) end
    return results_of(name, pcall(original, ...))
  end
end

local function size_of(text)
  return type(text) == "string" and #text or 24
end

-- Pays for looking at the elements from `first` to `last`, and shows them to `visit`.
local function touch(list, first, last, visit)
  if type(list) ~= "table" then return end
  first, last = tonumber(first) or 1, tonumber(last) or #list
  if amount(first) + amount(last) > 2 ^ 30 then spend(2 ^ 53) end -- Lua would cut them to 32 bits
  first, last = math.modf(first), math.modf(last)
  if last < first then return end
  spend((last - first + 1) * INSTRUCTION_NS)
  pass((last - first + 1) * (visit and 2 or 1))
  for i = first, visit and last or first - 1 do visit(rawget(list, i)) end
end

local function unpacking(list, first, last)
  touch(list, first, last)
end

-- To find the next key, Lua looks up the last one.
local function walking(list)
  if type(list) ~= "table" then return end
  for _ in next, list do pass(2) end
end

local function joining(list, separator, first, last)
  local size = 0
  touch(list, first, last, function(item)
    if type(item) == "number" then spend(NUMBER_NS) end
    size = size + size_of(item) + size_of(separator or "")
  end)
  build(size)
end

local function shifting(list, place)
  touch(list, place, nil, function(item) if item == nil then store(nil) end end)
end

local function inserting(list, ...)
  local place, value = ...
  if select("#", ...) == 1 then return store(place) end
  shifting(list, place)
  store(value)
end

local function removing(list, place)
  if place then shifting(list, place) end
  store(nil)
end

-- Lua's own error would name a line of this file.
local function check_comparable(one, other)
  if one ~= other then error("attempt to compare " .. one .. " with " .. other, 0) end
  if one ~= "number" and one ~= "string" then
    error("attempt to compare two " .. one .. " values", 0)
  end
end

-- It sorts a copy, which the script's own function cannot change meanwhile.
local function sort(list, is_before)
  if type(list) ~= "table" then error("bad argument #1 to '?' (table expected)", 0) end
  touch(list, 1, nil, store)
  local count, copy = #list, {unpack(list)}
  table.sort(copy, function(a, b)
    if not is_before then check_comparable(type(a), type(b)) end
    if a == nil or b == nil then error("invalid order function for sorting", 0) end
    if is_before then pass(1) return is_before(a, b) end
    spend(size_of(a) * READ_NS)
    return a < b
  end)
  for i = 1, count do list[i] = copy[i] end
end

local NO_PATTERNS = ": matching a pattern has no limit of time; use string.find(s, text, 1, true)"
local NO_RANDOM = ": pass a random number in ARGV"

local function searching(text, wanted, _, is_plain)
  if not is_plain then spend(size_of(wanted) * 5 * READ_NS) end
  if not is_plain and find(tostring(wanted), "[%^%$%*%+%?%.%(%[%%%-]") then
    error("user_script: " .. unavailable("string.find with a pattern", NO_PATTERNS), 0)
  end
  spend(size_of(text) * size_of(wanted) * PASS_NS)
end

-- %q writes up to four bytes for one, and each by itself.
local function formatting(template, ...)
  local values, count, size = {...}, select("#", ...), size_of(template)
  spend((count + 1) * 10 * NUMBER_NS)
  if type(template) == "string" and find(template, "q", 1, true) then
    for i = 1, count do size = size + 4 * size_of(values[i]) end
  end
  build(size)
end

local function substring(...)
  local text = sub(...)
  spend(#text * COPY_NS)
  return text
end

-- For each function: true, if reading its arguments is all that it costs; what else it costs; or
-- advice, if it is left out. What is not named here does not exist.
local COSTS = {
  string = {
    char = true, len = true, sub = true, find = searching, format = formatting,
    byte = function(text, _, last) spend(last and size_of(text) * READ_NS or 0) end,
    lower = function(text) build(size_of(text)) end,
    upper = function(text) build(size_of(text)) end,
    reverse = function(text) build(size_of(text)) end,
    rep = function(text, count) build((size_of(text) + 1) * amount(count)) end,
    match = NO_PATTERNS, gmatch = NO_PATTERNS, gfind = NO_PATTERNS, gsub = NO_PATTERNS, dump = "",
  },
  table = {
    getn = true, maxn = walking, sort = true, concat = joining, insert = inserting,
    remove = removing, foreach = "", foreachi = "", setn = "",
  },
}

local REPLACED = {sub = substring, sort = sort}

-- A library whose functions are made when they are first used.
local function library(title, originals, cost_of)
  local made = setmetatable({}, {__index = function(known, name)
    local cost, original = cost_of(name), originals[name]
    if type(original) ~= "function" or not cost then return cost and original end
    if type(cost) == "string" then error(unavailable(title .. "." .. name, cost), 2) end
    local is_first_unread = name == "len" or name == "sub" or name == "byte"
    known[name] = metered(name, REPLACED[name] or original, cost ~= true and cost, is_first_unread)
    return known[name]
  end})
  return setmetatable({}, {__index = made, __newindex = refuse_change})
end

local function slow_number() spend(10 * NUMBER_NS) end
local MATH = {random = NO_RANDOM, randomseed = NO_RANDOM, fmod = slow_number, mod = slow_number}

local function caught(is_done, ...)
  if is_done then return true, ... end
  local problem = ...
  after_failure(problem)
  return false, problem
end

local function as_in_redis(is_done, ...)
  local problem = ...
  if not is_done and type(problem) == "table" and type(problem.err) == "string" then
    return false, problem.err
  end
  return is_done, ...
end

local function script_pcall(...)
  pass(2)
  return as_in_redis(caught(pcall(...)))
end

-- Lua's own runs the handler before it unwinds, where the hook may be off.
local function script_xpcall(body, handler)
  local function handled(is_done, ...)
    if is_done then return true, ... end
    return false, (select(2, caught(pcall(handler, (...)))))
  end
  pass(2)
  return handled(caught(pcall(body)))
end

-- A script may call the iterator itself, which would read a number from a string of any length.
local next_element = ipairs({})
local function script_next_element(list, index)
  if type(index) == "string" then spend(#index * READ_NS) end
  return next_element(list, index)
end

local function script_ipairs(...)
  local list = ...
  if type(list) == "table" then return script_next_element, list, 0 end
  local kind = select("#", ...) == 0 and "no value" or type(list)
  error("bad argument #1 to 'ipairs' (table expected, got " .. kind .. ")", 2)
end

local function script_tostring(value)
  local kind = type(value)
  if kind == "table" or kind == "function" then return kind .. ": 0x0" end -- no addresses
  spend(NUMBER_NS)
  return tostring(value)
end

-- --- redis ---------------------------------------------------------------------------------------

local script_protocol = 2

local function without_breaks(text)
  spend((#text < MAX_ERROR_BYTES and #text or MAX_ERROR_BYTES) * 10 * READ_NS)
  return (gsub(sub(text, 1, MAX_ERROR_BYTES), "[\r\n]", " "))
end

local function one_line(text) -- Redis reads an error or a status only up to a zero byte
  return match(without_breaks(text), "^%Z*")
end

local function failure(text)
  return {err = "ERR " .. text}
end

local function command(...)
  local words, count = {...}, select("#", ...)
  if count == 0 then
    return failure("Please specify at least one argument for this redis lib call")
  end
  for i = 1, count do
    local kind = type(words[i])
    if kind ~= "string" and kind ~= "number" then
      return failure("Lua redis lib command arguments must be strings or integers")
    end
    spend(WORD_NS + (kind == "string" and #words[i] * COPY_NS or NUMBER_NS))
  end
  pass(1)
  stopped = "python" -- until it has returned
  local left, reply = python_command(spent, script_protocol, words)
  if not left then stop("python") end
  spent, allowed, stopped = 0, left, nil
  return reply
end

local function reply_of(field, text, ...)
  if type(text) ~= "string" or select("#", ...) > 0 then
    return failure("wrong number or type of arguments")
  end
  local line = one_line(text)
  if field == "ok" then return {ok = line} end
  local has_code = find(sub(text, 1, #line), " ", 1, true) -- a line break does not end a code
  line = gsub(line, "^%-", "")
  return has_code and {err = line} or failure(line)
end

local redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  pcall = command,
}

function redis.call(...)
  local reply = command(...)
  if type(reply) == "table" and reply.err then error(reply) end
  return reply
end

function redis.error_reply(...) return reply_of("err", ...) end

function redis.status_reply(...) return reply_of("ok", ...) end

function redis.sha1hex(...)
  if select("#", ...) ~= 1 then error(failure("wrong number of arguments")) end
  local text = ...
  text = type(text) == "number" and tostring(text) or type(text) == "string" and text or ""
  spend(10 * WORD_NS + #text * 3 * COPY_NS)
  stopped = "python"
  text, stopped = python_sha1(text), nil
  return text
end

function redis.log(level, ...) -- the text goes nowhere
  if select("#", ...) == 0 then error(failure("redis.log() requires two arguments or more.")) end
  spend(size_of(level) * READ_NS)
  level = tonumber(level)
  if not level then error(failure("First argument must be a number (log level).")) end
  if level < 0 or level > 3 then error(failure("Invalid debug level.")) end
end

function redis.setresp(protocol)
  spend(size_of(protocol) * READ_NS)
  protocol = math.modf(tonumber(protocol) or 0)
  if protocol ~= 2 and protocol ~= 3 then error(failure("RESP version must be 2 or 3.")) end
  script_protocol = protocol
end

function redis.replicate_commands() return true end

function redis.set_repl(targets)
  if targets ~= redis.REPL_ALL then error(unavailable("redis.set_repl"), 2) end
end

-- --- the result ----------------------------------------------------------------------------------

local function encoded(result, protocol)
  local pieces, count, is_resp3 = {}, 0, protocol == 3

  local function put(piece)
    spend(WORD_NS + #piece * 2 * COPY_NS)
    count = count + 1
    pieces[count] = piece
  end

  local function put_string(mark, text)
    put(mark .. #text .. "\r\n") put(text) put("\r\n")
  end

  local function put_text(mark, text) -- a type that RESP2 lacks
    if is_resp3 then put(mark .. text .. "\r\n") else put_string("$", text) end
  end

  local function put_value(value, depth)
    local kind = type(value)
    pass(1)
    if kind == "string" then return put_string("$", value) end
    if kind == "number" then return put(format(":%d\r\n", value)) end
    if kind == "boolean" and script_protocol == 3 then
      return put(is_resp3 and (value and "#t\r\n" or "#f\r\n") or value and ":1\r\n" or ":0\r\n")
    end
    if value == true then return put(":1\r\n") end
    if kind ~= "table" then return put(is_resp3 and "_\r\n" or "$-1\r\n") end
    if depth == MAX_DEPTH then
      error(failure("the script's result is nested more than " .. MAX_DEPTH .. " tables deep"))
    end
    pass(7)
    local verbatim = value.verbatim_string
    if type(value.err) == "string" then return put("-" .. one_line(value.err) .. "\r\n") end
    if type(value.ok) == "string" then return put("+" .. one_line(value.ok) .. "\r\n") end
    if type(value.double) == "number" then return put_text(",", format("%.17g", value.double)) end
    if type(value.big_number) == "string" then
      return put_text("(", without_breaks(value.big_number))
    end
    if type(verbatim) == "table" and type(verbatim.format) == "string"
      and type(verbatim.string) == "string" then
      if not is_resp3 then return put_string("$", verbatim.string) end
      local kind_of_text = sub(sub(verbatim.format, 1, 3) .. "   ", 1, 3)
      return put_string("=", kind_of_text .. ":" .. verbatim.string)
    end
    put("")
    local head, mark, size = count, "*", 0
    if type(value.map) == "table" then
      mark = is_resp3 and "%" or "*"
      for key, item in next, value.map do
        put_value(key, depth + 1) put_value(item, depth + 1)
        size = size + (is_resp3 and 1 or 2)
      end
    elseif type(value.set) == "table" then
      mark = is_resp3 and "~" or "*"
      for key in next, value.set do
        put_value(key, depth + 1)
        size = size + 1
      end
    else
      for _, item in ipairs(value) do
        put_value(item, depth + 1)
        size = size + 1
      end
    end
    pieces[head] = mark .. size .. "\r\n"
  end

  put_value(result, 0)
  return pieces
end

-- --- the globals ---------------------------------------------------------------------------------

local LEFT_OUT = " bit cjson cmsgpack struct os coroutine load loadstring _G getfenv setfenv"
  .. " getmetatable setmetatable newproxy collectgarbage gcinfo "

local function missing(_, name)
  if find(LEFT_OUT, " " .. name .. " ", 1, true) then error(unavailable(name), 2) end
  error("Script attempted to access nonexistent global variable '" .. name .. "'", 2)
end

local globals = setmetatable({
  _VERSION = _VERSION, assert = assert, error = error, next = next, pairs = pairs,
  rawequal = rawequal, rawget = rawget, type = type,
  ipairs = script_ipairs, pcall = script_pcall, xpcall = script_xpcall, tostring = script_tostring,
  rawset = metered("rawset", rawset, function(_, _, value) store(value) end),
  select = metered("select", select),
  tonumber = metered("tonumber", tonumber),
  unpack = metered("unpack", unpack, unpacking),
  math = library("math", math, function(name) return MATH[name] or true end),
  string = library("string", string, function(name) return COSTS.string[name] end),
  table = library("table", table, function(name) return COSTS.table[name] end),
  redis = setmetatable({}, {__index = redis, __newindex = refuse_change}),
}, {__index = missing})

getmetatable("").__index = globals.string

-- It stays empty, so that every charge arrives here. No script can get hold of it.
local environment = setmetatable({}, {
  __index = globals,
  __newindex = function(_, name, operand)
    spent = spent + METER_NS
    if name == "2" then
      if type(operand) == "string" then spend(#operand * READ_NS) end
    elseif name == "1" then
      pass(1)
    elseif name == "3" then
      spend(type(operand) == "string" and #operand * 3 * COPY_NS or NUMBER_NS)
    elseif name == "4" then
      store(operand)
    else
      error("Attempt to modify a readonly table", 2)
    end
  end,
})

-- --- running -------------------------------------------------------------------------------------

local function with_line(problem)
  debug.sethook()
  allowed = 1 / 0
  local text = type(problem) == "table" and problem.err
  if type(text) ~= "string" then
    text = "ERR " .. (type(problem) == "table" and "unknown error" or script_tostring(problem))
  end
  for level = 2, 12 do
    local frame = debug.getinfo(level, "Sl")
    if frame and frame.source == "@user_script" then return {one_line(text), frame.currentline} end
  end
  return {one_line(text)}
end

-- Returns "result" and pieces of RESP, "error" and its text, or why it was stopped; and between
-- them the work since the last command.
function run(code, sha, keys, arguments, protocol, left)
  globals.KEYS, globals.ARGV, allowed = keys, arguments, left
  local chunk = setfenv(assert(loadstring(code)), environment)
  debug.sethook(function() spend(HOOK_INSTRUCTIONS * INSTRUCTION_NS) end, "", HOOK_INSTRUCTIONS)
  local is_done, value = xpcall(function() return encoded(chunk(), protocol) end, with_line)
  debug.sethook()
  if is_done then return "result", spent, value end
  if stopped or type(value) ~= "table" then return stopped or "memory", spent, "" end
  local place = value[2] and ", on @user_script:" .. value[2] or ""
  return "error", spent, value[1] .. " script: " .. sha .. place .. "."
end

start_kib = gcinfo()

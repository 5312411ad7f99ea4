-- The environment of scripts, and the conversion between RESP and Lua's values.
-- Source: https://redis.io/docs/latest/develop/programmability/lua-api/
-- Arguments: the function that executes a command, the libraries of libraries.py, the value of cjson.null, the limit
-- for the memory of Lua, the function that sets this limit, and one that recognises Python's MemoryError.
-- Returns the functions prepare, compile and run.
local call_listener, libraries, null, memory_bytes, limit_memory, is_memory_error = ...

local DEPTH_MAX = 100
local COMPILED_MAX = 500
local COMPILED_BYTES_MAX = memory_bytes / 32 -- of their texts; compiled scripts take memory from the one that runs
local GARBAGE_BYTES_MAX = memory_bytes / 32
local READ_ONLY = "Attempt to modify a readonly table"
local NO_MEMORY = "not enough memory"
local concat, find, format, sub = table.concat, string.find, string.format, string.sub

local script_protocol, client_protocol = 2, 2

-- ── replies as values ──────────────────────────────────────────────────────────────────────────────

local function decode(data, start)
    local stop = find(data, "\r\n", start, true)
    local mark, line, rest = sub(data, start, start), sub(data, start + 1, stop - 1), stop + 2
    if mark == "+" then return { ok = line }, rest end
    if mark == "-" then return { err = line }, rest end
    if mark == "_" then return nil, rest end
    local number = tonumber(line)
    if mark == ":" then return number, rest end
    if mark == "," then return { double = number }, rest end
    if number < 0 then return false, rest end
    if mark == "$" then return sub(data, rest, rest + number - 1), rest + number + 2 end
    if mark == "=" then
        return { verbatim_string = { format = "txt", string = sub(data, rest + 4, rest + number - 1) } }, rest + number + 2
    end
    local items, key = {}, nil
    for place = 1, number do
        if mark == "*" then key = place else key, rest = decode(data, rest) end
        if mark == "~" then items[key] = true else items[key], rest = decode(data, rest) end
    end
    return mark == "%" and { map = items } or mark == "~" and { set = items } or items, rest
end

-- ── values as replies ──────────────────────────────────────────────────────────────────────────────

local function line(mark, text) return mark .. string.gsub(text, "[\r\n]", " ") .. "\r\n" end
local function bulk(text) return "$" .. #text .. "\r\n" .. text .. "\r\n" end
local function nothing() return client_protocol == 3 and "_\r\n" or "$-1\r\n" end

local function field(value, name, kind)
    local found = rawget(value, name)
    return type(found) == kind and found or nil
end

local encode

local function encode_table(value, depth)
    local is_new, parts, count = client_protocol == 3, {}, 0
    if depth > DEPTH_MAX then return "-ERR reached lua stack limit\r\n" end
    if field(value, "err", "string") then return line("-", (string.gsub(value.err, "^%-", ""))) end
    if field(value, "ok", "string") then return line("+", value.ok) end
    if field(value, "double", "number") then
        local text = format("%.17g", value.double)
        return is_new and line(",", text) or bulk(text)
    end
    if field(value, "big_number", "string") then
        return is_new and line("(", value.big_number) or bulk((string.gsub(value.big_number, "[\r\n]", " ")))
    end
    local verbatim = field(value, "verbatim_string", "table")
    if verbatim and field(verbatim, "format", "string") and field(verbatim, "string", "string") then
        local text = sub(verbatim.format .. "   ", 1, 3) .. ":" .. verbatim.string
        return is_new and "=" .. sub(bulk(text), 2) or bulk(verbatim.string)
    end
    local map, set = field(value, "map", "table"), field(value, "set", "table")
    if map or set then
        for key, item in next, map or set do
            count = count + 1
            parts[count] = encode(key, depth + 1) .. (map and encode(item, depth + 1) or "")
        end
        local head = is_new and (map and "%" or "~") .. count or "*" .. (map and 2 * count or count)
        return head .. "\r\n" .. concat(parts)
    end
    while rawget(value, count + 1) ~= nil do
        count = count + 1
        parts[count] = encode(rawget(value, count), depth + 1)
    end
    return "*" .. count .. "\r\n" .. concat(parts)
end

function encode(value, depth)
    local kind = type(value)
    if kind == "string" then return bulk(value) end
    if kind == "number" then return format(":%d\r\n", value) end
    if kind == "table" then return encode_table(value, depth) end
    if kind ~= "boolean" then return nothing() end
    if script_protocol == 2 then return value and ":1\r\n" or nothing() end
    if client_protocol == 3 then return value and "#t\r\n" or "#f\r\n" end
    return value and ":1\r\n" or ":0\r\n"
end

-- ── the table "redis" ──────────────────────────────────────────────────────────────────────────────

-- Calls a function of Python. Of its exception, a script sees only a text.
-- Memory has no limit meanwhile. If Lua refused it, the error would skip the frames of Python, and the process would
-- wait for its own interpreter lock for ever.
local function results_of(succeeded, ...)
    limit_memory(memory_bytes) -- first, so that no error leaves Lua without it
    if 1024 * gcinfo() > memory_bytes or (not succeeded and is_memory_error((...))) then error(NO_MEMORY, 0) end
    if not succeeded then error(string.match(tostring((...)), "[^\n]*"), 3) end
    return ...
end
local function wrap(python_function)
    return function(...)
        limit_memory(0)
        return results_of(pcall(python_function, ...))
    end
end
call_listener = wrap(call_listener)
for _, library in pairs(libraries) do
    for name, python_function in pairs(library) do library[name] = wrap(python_function) end
end

local function execute(...)
    local words, count = { ... }, select("#", ...)
    if count == 0 then return { err = "ERR Please specify at least one argument for this redis lib call" } end
    for place = 1, count do
        local kind = type(words[place])
        if kind == "number" then
            words[place] = format("%.17g", words[place])
        elseif kind ~= "string" then
            return { err = "ERR Lua redis lib command arguments must be strings or integers" }
        end
    end
    return (decode(call_listener(script_protocol, words), 1))
end

local function reply_maker(name)
    return function(text)
        if type(text) ~= "string" then return { err = "ERR wrong number or type of arguments" } end
        if name == "ok" then return { ok = text } end
        text = string.gsub(text, "^%-", "")
        return { err = find(text, " ", 1, true) and text or "ERR " .. text }
    end
end

local redis = libraries.redis
redis.pcall = execute
redis.error_reply, redis.status_reply = reply_maker("err"), reply_maker("ok")
function redis.call(...)
    local reply = execute(...)
    if type(reply) == "table" and reply.err then error(reply) end
    return reply
end
function redis.setresp(version)
    if version ~= 2 and version ~= 3 then error({ err = "ERR RESP version must be 2 or 3." }) end
    script_protocol = version
end
-- The effects of a script are always replicated, and the log of a server contains no data of users.
function redis.replicate_commands() return true end
function redis.set_repl() end
function redis.log() end
redis.LOG_DEBUG, redis.LOG_VERBOSE, redis.LOG_NOTICE, redis.LOG_WARNING = 0, 1, 2, 3
redis.REPL_NONE, redis.REPL_AOF, redis.REPL_SLAVE, redis.REPL_REPLICA, redis.REPL_ALL = 0, 1, 2, 2, 3
redis.REDIS_VERSION, redis.REDIS_VERSION_NUM = "7.0.15", 0x07000f
libraries.cjson.null = null

-- ── the environment ────────────────────────────────────────────────────────────────────────────────

local is_read_only = {}
local function refuse_change() error(READ_ONLY, 2) end
local no_metatable = setmetatable({}, { __newindex = refuse_change, __metatable = false })
is_read_only[no_metatable] = true

local function read_only(content)
    local proxy = setmetatable({}, { __index = content, __newindex = refuse_change, __metatable = no_metatable })
    is_read_only[proxy] = true
    return proxy
end

local function guarded(change)
    return function(target, ...)
        if is_read_only[target] then error(READ_ONLY, 2) end
        return change(target, ...)
    end
end

local globals = setmetatable({}, {
    __index = function(_, name)
        error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
    end,
})
local environment = read_only(globals)

local function load_text(text, name)
    if sub(text, 1, 1) == "\27" then return nil, "binary chunks are not accepted" end -- Lua does not verify them
    local loaded, message = loadstring(text, name)
    return loaded and setfenv(loaded, environment), message
end

local function error_as_text(succeeded, first, ...)
    if not succeeded and type(first) == "table" and field(first, "err", "string") then return false, first.err end
    return succeeded, first, ...
end

for name in string.gmatch(
    "_VERSION assert collectgarbage error gcinfo getmetatable ipairs next pairs rawequal rawget select tonumber "
        .. "tostring type unpack xpcall",
    "%S+"
) do
    globals[name] = _G[name]
end
libraries.coroutine, libraries.math, libraries.string, libraries.table = coroutine, math, string, table
for name, library in pairs(libraries) do globals[name] = read_only(library) end
getmetatable("").__metatable = no_metatable
globals._G, globals.loadstring = environment, load_text
globals.rawset, globals.setmetatable = guarded(rawset), guarded(setmetatable)
function globals.pcall(...) return error_as_text(pcall(...)) end

-- ── scripts ────────────────────────────────────────────────────────────────────────────────────────

local compiled, compiled_count, compiled_bytes = {}, 0, 0

local collected_kib = gcinfo()

-- Frees what earlier scripts have left, and lifts the limit until compile or run is called. Python converts their
-- arguments outside of any protected call, so Lua would end the process if it refused memory then.
local function prepare()
    limit_memory(0)
    globals.KEYS, globals.ARGV = nil, nil
    if 1024 * (gcinfo() - collected_kib) > GARBAGE_BYTES_MAX then
        collectgarbage()
        collected_kib = gcinfo()
    end
end

-- Returns the error of a text, or "".
local function compile(digest, text)
    limit_memory(memory_bytes)
    if compiled_count >= COMPILED_MAX or compiled_bytes > COMPILED_BYTES_MAX then
        compiled, compiled_count, compiled_bytes = {}, 0, 0
        collectgarbage() -- Lua 5.1 does not do so before it refuses memory
    end
    local script, message = load_text((string.gsub(text, "^#![^\n]*", "")), "@user_script")
    compiled[digest], compiled_count, compiled_bytes = script, compiled_count + 1, compiled_bytes + #text
    return message or ""
end

-- Returns the text of an error, and the line of the script at which it was raised.
local function describe(problem)
    if type(problem) == "string" and sub(problem, -#NO_MEMORY) == NO_MEMORY then return NO_MEMORY end -- raised again
    local text = type(problem) == "table" and field(problem, "err", "string") or "ERR " .. tostring(problem)
    for level = 2, 20 do
        local frame = debug.getinfo(level, "Sl")
        if frame and frame.source == "@user_script" then return { text, ":" .. frame.currentline } end
    end
    return { text, "" } -- Lua forgets the caller in "return redis.call(…)"
end

-- Returns the encoded reply; nil if the script has needed too much memory.
local function run(digest, text, keys, arguments, protocol)
    limit_memory(memory_bytes)
    if 1024 * gcinfo() > memory_bytes then return nil end
    if not compiled[digest] then compile(digest, text) end
    script_protocol, client_protocol, globals.KEYS, globals.ARGV = 2, protocol, keys, arguments
    collectgarbage("restart")
    local succeeded, result = xpcall(compiled[digest], describe)
    if result == NO_MEMORY and not succeeded then return nil end
    if succeeded then return encode(result, 1) end
    if type(result) ~= "table" then result = { "ERR " .. tostring(result), "" } end
    return line("-", result[1] .. " script: " .. digest .. ", on @user_script" .. result[2] .. ".")
end

return prepare, compile, run

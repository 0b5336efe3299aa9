-- The requests of beside_etcd.py, for wrk. Arguments: SYSTEM VERB SERIES STORED TOKEN.

local alphabet = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"
local value = string.rep("v", 100)
local system, verb, series, stored, headers, encoded_value
local sent = 0

local function base64(text)
  return (text:gsub("..?.?", function(group)
    local a, b, c = group:byte(1, 3)
    local bits = a * 65536 + (b or 0) * 256 + (c or 0)
    local digits = ""
    for shift = 3, 3 - #group, -1 do
      local digit = math.floor(bits / 64 ^ shift) % 64 + 1
      digits = digits .. alphabet:sub(digit, digit)
    end
    return digits .. string.rep("=", 3 - #group)
  end))
end

function init(arguments)
  system, verb, series, stored = arguments[1], arguments[2], tonumber(arguments[3]), tonumber(arguments[4])
  headers = { Authorization = "Bearer " .. (arguments[5] or "") }
  encoded_value = base64(value)
end

local function next_key()
  sent = sent + 1
  local number = sent
  -- wrk makes the first request only to check it.
  if verb == "get" then number = math.random(2, stored) end
  if verb == "overwrite" then number = 0 end
  return string.format("key%d%08d", series, number)
end

function request()
  local key = next_key()
  if system == "kad" and verb == "get" then return wrk.format("GET", "/v1/kv/" .. key, headers) end
  if system == "kad" then return wrk.format("PUT", "/v1/kv/" .. key, headers, value) end
  if verb == "get" then return wrk.format("POST", "/v3/kv/range", {}, '{"key":"' .. base64(key) .. '"}') end
  return wrk.format("POST", "/v3/kv/put", {}, '{"key":"' .. base64(key) .. '","value":"' .. encoded_value .. '"}')
end

function done(summary)
  local errors = summary.errors
  local failures = errors.connect + errors.read + errors.write + errors.status + errors.timeout
  print(string.format("result %d %d %d", summary.requests, failures, summary.duration))
end

-- Sends ready requests, one after the other: whom they are for makes no difference to the one who sends them.
local requests, at = {}, -1 -- the first call only shows wrk what requests look like: it is not sent

function init(arguments)
   local file = assert(io.open(arguments[1], "rb"))
   for one in file:read("*a"):gmatch("([^%z]+)%z") do requests[#requests + 1] = one end
   file:close()
end

function request()
   at = at + 1
   return requests[(at - 1) % #requests + 1]
end

function done(summary, latency)
   local errors = summary.errors
   local failed = errors.connect + errors.read + errors.write + errors.status + errors.timeout
   io.write(string.format("\nfigures %d %d %d %d %d\n", summary.requests, summary.duration, failed,
                          latency:percentile(50), latency:percentile(99)))
end

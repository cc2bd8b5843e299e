-- Sends prepared requests in rotation, so that the client's work is the same for every server.
local requests, at = {}, -1 -- wrk only inspects the result of the first call and does not send it

function init(arguments)
   local file = assert(io.open(arguments[1], "rb"))
   for raw in file:read("*a"):gmatch("([^%z]+)%z") do requests[#requests + 1] = raw end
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

// Look up names as Node programs do (lookup: getaddrinfo; resolve*: c-ares), and print one line of JSON for each.
import dns from "node:dns/promises";

const RESOLVERS = {
  srv: async (name) => (await dns.resolveSrv(name)).map((srv) => `${srv.name}:${srv.port}`),
  a: (name) => dns.resolve4(name),
  aaaa: (name) => dns.resolve6(name),
};
const NOT_FOUND = ["ENOTFOUND"];

for (const query of process.argv.slice(2)) {
  const start = performance.now();
  const line = { name: query, records: [], error: "" };
  const [kind, name] = query.includes(":") ? query.split(":") : ["", query];
  try {
    line.records = kind ? await RESOLVERS[kind](name) : (await dns.lookup(name, { all: true })).map((entry) => entry.address);
  } catch (error) {
    line.error = NOT_FOUND.includes(error.code) ? "not found" : error.code;
  }
  line.seconds = (performance.now() - start) / 1000;
  console.log(JSON.stringify(line));
}

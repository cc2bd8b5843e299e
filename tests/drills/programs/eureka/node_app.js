// A service that registers with eureka-js-client, and has the routes of the Spring application.
// Usage: node node_app.js LIBRARY URL NAME IP_ADDR PORT
const http = require("node:http");
const os = require("node:os");

const [library, url, name, ipAddr, port] = process.argv.slice(2);
const { Eureka } = require(library);
const vipOf = (service) => `${service}.shop.example`;

const client = new Eureka({
  instance: {
    app: name,
    hostName: os.hostname(),
    ipAddr,
    port: { $: port, "@enabled": true },
    vipAddress: vipOf(name),
    dataCenterInfo: { "@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", name: "MyOwn" },
  },
  eureka: { serviceUrls: { default: [`${url}apps/`] }, registryFetchInterval: 1000 },
  shouldUseDelta: true,
});

async function answer(path) {
  const [, route, service] = path.split("/");
  if (!route) return `served by ${os.hostname()}`;
  const instances = client.getInstancesByVipAddress(vipOf(service));
  if (route === "instances") return JSON.stringify(instances);
  const response = await fetch(`http://${instances[0].hostName}:${instances[0].port.$}/`);
  return response.text();
}

const server = http.createServer(async (request, response) => response.end(await answer(request.url).catch(String)));
client.start((error) => {
  if (error) throw error;
  server.listen(port, "0.0.0.0");
});
process.on("SIGTERM", () => client.stop(() => process.exit()));

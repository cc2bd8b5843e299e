// Renders /openapi.json as one expandable row per operation. All content is inserted as text, never as HTML.

const METHODS = ["get", "put", "post", "delete"];

function element(name, text = "", ...children) {
  const node = document.createElement(name);
  node.textContent = text;
  node.append(...children);
  return node;
}

function typeName(schema = {}) {
  if (schema.$ref) return schema.$ref.split("/").at(-1);
  if (schema.enum) return schema.enum.join(" | ");
  const variants = schema.anyOf ?? schema.oneOf;
  if (variants) return variants.map(typeName).join(" or ");
  return schema.type === "array" ? `list of ${typeName(schema.items)}` : schema.type ?? "any";
}

function table(heads, rows) {
  const head = element("tr");
  head.append(...heads.map((text) => element("th", text)));
  const body = rows.map((row) => {
    const line = element("tr");
    line.append(...row.map((text) => element("td", text)));
    return line;
  });
  const node = element("table");
  node.append(element("thead", "", head), element("tbody", "", ...body));
  return node;
}

function parameters(operation, shared) {
  const all = [...shared, ...operation.parameters];
  if (!all.length) return [];
  const rows = all.map((parameter) => [parameter.name, parameter.in, typeName(parameter.schema), parameter.description ?? ""]);
  return [element("h3", "Parameters"), table(["name", "in", "type", ""], rows)];
}

function body(operation) {
  const content = operation.requestBody?.content ?? {};
  return Object.entries(content).flatMap(([media, entry]) => {
    const fields = Object.entries(entry.schema.properties ?? {});
    if (!fields.length) return [element("h3", `Body: ${media}`)];
    const required = new Set(entry.schema.required ?? []);
    const rows = fields.map(([name, schema]) =>
      [required.has(name) ? `${name} (required)` : name, typeName(schema), schema.description ?? ""]);
    return [element("h3", `Body: ${media}`), table(["field", "type", ""], rows)];
  });
}

function responses(operation) {
  const rows = Object.entries(operation.responses).map(([status, response]) => {
    const types = Object.entries(response.content ?? {}).map(([media, kind]) => `${typeName(kind.schema)} as ${media}`);
    return [status, response.description, types.join(", ")];
  });
  return [element("h3", "Responses"), table(["status", "", "body"], rows)];
}

function operationRow(path, method, operation, shared) {
  const node = element("details");
  const summary = element("summary");
  summary.append(element("b", method.toUpperCase()), element("code", path), ` ${operation.summary}`);
  node.dataset.text = `${method} ${path} ${operation.summary} ${operation.tags.join(" ")}`.toLowerCase();
  node.append(summary);
  node.addEventListener("toggle", () => {
    if (node.childElementCount === 1) node.append(...parameters(operation, shared), ...body(operation), ...responses(operation));
  });
  return node;
}

const response = await fetch("/openapi.json");
const api = await response.json();
document.title = api.info.title;
document.querySelector("#title").textContent = `${api.info.title} ${api.info.version}`;
document.querySelector("#about").textContent = api.info.description;

const operations = Object.entries(api.paths).flatMap(([path, item]) =>
  METHODS.filter((method) => item[method]).map((method) => operationRow(path, method, item[method], item.parameters ?? [])));
const schemas = Object.entries(api.components.schemas).map(([name, schema]) => {
  const node = element("details");
  node.dataset.text = name.toLowerCase();
  node.append(element("summary", name), element("pre", JSON.stringify(schema, null, 2)));
  return node;
});
document.querySelector("#operations").replaceChildren(...operations, element("h2", "Schemas"), ...schemas);

document.querySelector("#find").addEventListener("input", (event) => {
  const query = event.target.value.toLowerCase();
  for (const row of [...operations, ...schemas]) row.hidden = !row.dataset.text.includes(query);
});

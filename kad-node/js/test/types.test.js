/** The declarations, as the compiler of an application sees them. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import ts from "typescript";

const consumer = fileURLToPath(new URL("consumer.ts", import.meta.url));
const PLATFORMS = {
  browsers: { lib: ["lib.es2022.d.ts", "lib.dom.d.ts"], types: [] },
  "Node.js": { lib: ["lib.es2022.d.ts"], types: ["node"] },
};

for (const [name, platform] of Object.entries(PLATFORMS)) {
  test(`the declarations compile for ${name}`, () => {
    const program = ts.createProgram([consumer], {
      ...platform,
      strict: true,
      skipDefaultLibCheck: true,
      module: ts.ModuleKind.NodeNext,
    });
    const errors = ts.getPreEmitDiagnostics(program).map(({ messageText }) => messageText);
    assert.deepEqual(errors, []);
  });
}

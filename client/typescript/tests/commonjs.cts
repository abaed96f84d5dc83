// Checks that `require` has types, and returns the same classes as `import`.

import flotilla = require("flotilla-db");

import("flotilla-db").then(({ Client }) => console.log(flotilla.connect("localhost") instanceof Client));

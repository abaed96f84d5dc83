/** The last column of a table, with a button for each row. */
export const ACTIONS_COLUMN = { id: "actions", header: <span class="sr-only">Actions</span>, numeric: true };

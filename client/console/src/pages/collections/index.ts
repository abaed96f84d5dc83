// The pages of collections, and the parts that the search and the map share with them.

import "./collections.css";

export { CollectionList } from "./collection-list";
export { CollectionPage, type CollectionProps } from "./collection-page";
export { FilterInput } from "./filter/filter-input";
export { addCondition, isFilterError, literal, quoteField } from "./filter/text";
export { ImportPage } from "./import/import-page";
export { RecordDrawer } from "./records/record-drawer";
export { showSelection } from "./records/selection";
export { ValuePreview, ValueTree } from "./value-view";
export { previewText, valueAt } from "./values";

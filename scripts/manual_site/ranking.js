// Ranks the guides above the other pages in the search.
//
// mdBook favours short headings, and has no setting for the weight of a page. A search for "backup" would list the
// metrics and the commands ahead of the page that shows how to take one.
(() => {
    const GUIDE = /^docs\/(start|concepts|tasks)\//;
    const GUIDE_WEIGHT = 1.5;
    const search = elasticlunr.Index.prototype.search;

    elasticlunr.Index.prototype.search = function (query, options) {
        const results = search.call(this, query, options);

        for (const result of results) {
            if (GUIDE.test(window.search.doc_urls[result.ref])) {
                result.score *= GUIDE_WEIGHT;
            }
        }

        return results.sort((first, second) => second.score - first.score);
    };
})();

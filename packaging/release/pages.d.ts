/** The pages of the manual. The script `manual` writes them to pages.js. */
declare const PAGES: [address: string, title: string, text: string][];
